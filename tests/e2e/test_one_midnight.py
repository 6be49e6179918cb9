"""Changes with a day come at their midnight, one call for each, and nobody is asked then."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.new_prices import Wanted
from tests.e2e.one_midnight import one_midnight


@pytest.mark.full
def test_each_change_comes_at_its_midnight_and_a_person_is_asked_before(
    vault_binary: Path, tmp_path: Path
) -> None:
    wanted = Wanted(40, writes_per_minute=6000, heartbeat="1s", watch="2s", patience=60)
    problems = one_midnight(wanted, 20, vault_binary, tmp_path, print)
    assert not problems, "\n".join(problems)
