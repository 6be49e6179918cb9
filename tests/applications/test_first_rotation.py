"""With the settings that `add` writes, the first rotation waits for proof that the delivery works."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from tests.applications.drill import SingleRuns

pytestmark = pytest.mark.slow

DAY = 24 * 3600
WAIT = "original key waits for a newer key to spend"


@pytest.fixture
def drill(tmp_path, receiver):
    with ExitStack() as stack:
        drill = SingleRuns(stack, tmp_path, receiver)
        drill.interval = DAY // 2
        drill.start("shop")
        yield drill


@pytest.mark.parametrize("days_after_job", range(7))
def test_a_weekly_job_with_another_copy_of_its_key_loses_no_request(drill, days_after_job):
    copy = drill.loaded_key("shop")
    for day in range(15):
        if day % 7 == 0:
            drill.account.complete(f"Bearer {copy}", {})
        if day == days_after_job:
            drill.run("rotate", "shop")
        drill.wait(DAY)
    assert "may not have switched" in drill.notifications[0]
    assert "shell, process manager or container" in drill.notifications[0]


@pytest.mark.parametrize("end", ["the new key spends", "eight days pass", "remove"])
def test_the_wait_is_explained_needs_no_attention_and_ends(drill, end):
    original = drill.loaded_key("shop")
    drill.wait(DAY)
    drill.run("rotate", "shop")
    drill.time.sleep(5 * DAY)
    for command in ("--log-level info run --once", "status", "status shop"):
        result = drill.machine.rotator(*command.split())
        assert result.exit_code == 0, result.output
        assert WAIT in " ".join(result.output.split())
    assert drill.machine.works(original)

    if end == "the new key spends":
        drill.send_requests()
    elif end == "remove":
        drill.run("remove", "shop", "--yes")
    drill.wait(4 * DAY if end == "eight days pass" else DAY)
    assert not drill.machine.works(original)
    assert drill.notifications == []
