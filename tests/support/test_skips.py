"""Every way of skipping a test makes the test run fail."""

import subprocess
import sys

import pytest

from tests.support.paths import ROOT

SKIPS = {
    "test_marked.py": "import pytest\n@pytest.mark.skip\ndef test_it(): pass\n",
    "test_at_run_time.py": "import pytest\ndef test_it(): pytest.skip()\n",
    "test_at_import.py": "import pytest\npytest.importorskip('no_such_module')\n",
}


@pytest.mark.slow
def test_each_kind_of_skip_is_a_failure(tmp_path):
    for name, source in SKIPS.items():
        (tmp_path / name).write_text(source)
    options = ["-p", "tests.conftest", "--continue-on-collection-errors", "--rootdir", tmp_path]
    run = subprocess.run(
        [sys.executable, "-m", "pytest", *options, tmp_path],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert " 1 failed, 2 errors in " in run.stdout.splitlines()[-1], run.stdout
