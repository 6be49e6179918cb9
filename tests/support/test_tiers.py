"""Which cases each tier runs."""

import subprocess
import sys

import pytest

from tests.support import tiers
from tests.support.paths import ROOT

TABLES = """
import pytest
pytestmark = pytest.mark.parametrize("case", [1, 2])
def test_unmarked(case, stand, embedded): pass
def test_released(case, released): pass
@pytest.mark.table
def test_marked(case): pass
"""


@pytest.mark.slow
def test_only_a_marked_table_is_reduced_to_its_first_case(tmp_path):
    (tmp_path / "test_tables.py").write_text(TABLES)
    options = ["-p", "tests.conftest", "--collect-only", "-q", "-m", "not slow"]
    run = subprocess.run(
        [sys.executable, "-m", "pytest", *options, "--rootdir", tmp_path, tmp_path],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    selected = [line.partition("::")[2] for line in run.stdout.splitlines() if "::" in line]
    assert selected == ["test_unmarked[1]", "test_unmarked[2]", "test_marked[1]"]


def test_a_sample_has_each_important_case_beside_its_share_of_the_others(monkeypatch):
    monkeypatch.setattr(tiers, "FULL", False)
    share = tiers.sample(range(100), one_in=25, seed="row")
    assert len(share) == 4
    sampled = tiers.sample(range(100), one_in=25, seed="row", always=lambda case: case > 97)
    assert sampled == sorted({*share, 98, 99})
