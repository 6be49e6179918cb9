"""Earlier releases can take over in the middle of a failed delivery."""

from __future__ import annotations

import pytest

from tests.compatibility.stages import Program
from tests.support.application import NAME, Application


@pytest.mark.slow
def test_the_release_before_files_rotates_in_the_middle_of_a_failed_delivery(embedded, released):
    app = Application(embedded)
    app.configure(app.hook("build"), app.hook("push", push=True))
    app.set_failing("push")
    app.run("rotate", NAME, code=3)
    undelivered = embedded.value()

    embedded.write()
    earlier = Program(embedded, released(5))
    for command in (f"rotate {NAME}", "run --once", "history"):
        earlier.do(command)
    assert embedded.value() != undelivered
    assert all(map(embedded.works, (app.first, undelivered, embedded.value())))


@pytest.mark.slow
@pytest.mark.parametrize("is_upgrade", [True, False], ids=["upgrade", "downgrade"])
def test_a_pending_delivery_is_finished_by_a_release_with_other_hook_ids(
    embedded, released, is_upgrade
):
    app = Application(embedded)
    app.configure(app.hook("build"), app.hook("restart", "cp .env loaded"), app.hook("announce"))
    programs = [Program(embedded, released(6)), Program(embedded)]
    before, after = programs if is_upgrade else reversed(programs)
    app.set_failing("restart")
    assert before.run("rotate", NAME).returncode == 3
    assert app.take_log() == ["build", "restart"]

    app.set_failing("restart", fails=False)
    after.do(f"release {NAME}")  # ends the backoff, but unlike `deliver` keeps the progress
    assert app.take_log() == ["build", "restart", "announce"]
    assert app.key(app.folder / "loaded") == embedded.value() != app.first
