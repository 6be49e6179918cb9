"""A failed delivery is finished after an upgrade or a downgrade."""

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program
from tests.support.scenarios.application import NAME, Application


@pytest.mark.slow
@pytest.mark.full
def test_an_upgrade_from_a_release_with_other_hook_ids_repeats_every_hook(embedded, released):
    hooks = hand_over(embedded, Program(embedded, released("0.6.0")), Program(embedded))
    assert hooks == ["build", "restart", "announce"]


@pytest.mark.slow
def test_the_previous_release_continues_with_the_hook_that_failed(embedded, released):
    hooks = hand_over(embedded, Program(embedded), Program(embedded, released(PREVIOUS)))
    assert hooks == ["restart", "announce"]


@pytest.mark.slow
def test_the_previous_release_runs_each_command_of_a_repeated_push(embedded, released):
    first, second = (embedded.folder / name for name in ("first", "second"))
    pushes = ("--push", f"cat > {first}", "--push", f"cat > {second}")
    assert embedded.call("add", "--name", "ci", *pushes, "--yes").exit_code == 0
    leaked = second.read_text()
    first.unlink()
    first.mkdir()  # the first push fails
    previous = Program(embedded, released(PREVIOUS))
    assert previous.run("rotate", "ci", "--compromised").returncode == 3
    assert second.read_text() != leaked
    first.rmdir()
    previous.do("deliver ci")
    assert first.read_text() == second.read_text()


def hand_over(embedded, before, after):
    """Let a delivery fail in `before`, and return the hooks that `after` runs to finish it."""
    app = Application(embedded)
    app.configure(app.hook("build"), app.hook("restart", "cp .env loaded"), app.hook("announce"))
    app.set_failing("restart")
    assert before.run("rotate", NAME).returncode == 3
    assert app.take_log() == ["build", "restart"]

    app.set_failing("restart", fails=False)
    after.do(f"release {NAME}")  # ends the backoff, but unlike `deliver` keeps the progress
    assert app.key(app.folder / "loaded") == embedded.value() != app.first
    return app.take_log()
