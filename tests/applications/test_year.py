"""A few seeds of the year of applications. `make year` runs more."""

import pytest

from tests.applications.year import live_through_year
from tests.support.tiers import FULL


# Seed 3 reuses a name. In seed 2, only the activity shows that an old key is in use.
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 21) if FULL else (2, 3))
def test_applications_keep_working_through_a_year_of_changes(seed, tmp_path):
    assert live_through_year(seed, tmp_path.resolve()) == {}
