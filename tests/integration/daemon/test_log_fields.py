"""The JSON log has fields for filters, which the other formats do not show."""

import subprocess

import pytest

from tests.support.docs.guides import blocks


def test_the_documented_filter_lists_the_new_keys(stand):
    (stand.folder / "rotator.log").write_text(stand.run("run", "--once").stderr)
    (command,) = blocks("json.md", "Filter the log")
    output = subprocess.check_output(["sh", "-c", command], cwd=stand.folder, text=True)
    assert output == f"billing-api\t{stand.served()}\n"


@pytest.mark.table
@pytest.mark.parametrize("log_format", ["auto", "console"])
def test_logs_for_people_lack_the_fields(stand, log_format):
    stand.write(more=f'[log]\nformat = "{log_format}"\n')
    log = stand.run("run", "--once", ROTATOR_PLAIN_LOG="1").stderr
    assert stand.served()[:12] in log
    assert stand.served() not in log
    assert "secret.publish" not in log
