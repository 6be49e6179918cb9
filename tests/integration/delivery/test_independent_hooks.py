"""A broken application does not keep a key from the others, and the output says what ran."""

import os
import pwd
import shutil

import pytest

from tests.support.scenarios.application import NAME


def share_key(app, *names):
    """Configure an application with a file and a restart hook for each name, and return the files."""
    hooks = [app.added_hook(name, name, "cp .env loaded") for name in names]
    files = [app.folder / name / ".env" for name in names]
    for file in files:
        app.deploy(app.first, file)
    app.configure(*hooks, files=files)
    app.wait()
    return files


def test_after_a_leak_a_deleted_application_does_not_stop_the_restart_of_another(app):
    share_key(app, "experiment", "shop")
    shutil.rmtree(app.folder / "experiment")
    output = app.run("rotate", NAME, "--compromised", code=3)
    assert app.stand.works(app.key(app.folder / "shop/loaded"))
    assert f"hook #1 (echo in {app.folder}/experiment) was skipped" in output
    assert "succeeded" not in output


def test_a_failure_stops_only_later_hooks_in_its_directory_and_a_push_stops_no_push(app):
    app.configure(
        app.added_hook("github", "a", "cat", push=True),
        app.added_hook("gitlab", "a", "cat", push=True),
        app.added_hook("restart-a", "a"),
        app.added_hook("restart-b", "b"),
        app.hook("announce"),
    )
    app.set_failing("github")
    output = app.run("rotate", NAME, code=3)
    assert app.take_log() == ["github", "gitlab", "restart-b"]
    assert f"push hook #1 (echo in {app.folder}/a) failed: exit code 7" in output
    for number, directory in ((3, app.folder / "a"), (5, app.folder)):
        assert f"hook #{number} (echo in {directory}) was skipped" in output
    app.set_failing("github", fails=False)
    app.wait(hours=1)
    assert app.take_log() == ["github", "restart-a", "announce"]


def test_a_retry_repeats_only_the_successful_hooks_whose_file_has_changed(app):
    share_key(app, "broken", "shop", "blog")
    app.set_failing("broken")
    app.run("rotate", NAME, "--compromised", code=3)
    assert app.take_log() == ["broken", "shop", "blog"]
    app.deploy(app.first, app.folder / "blog/.env")
    app.wait(code=1, hours=1)
    assert app.take_log() == ["broken", "blog"]


def test_the_removal_of_a_broken_hook_repeats_no_successful_hook(app):
    healthy = app.added_hook("shop", "b")
    app.configure(app.added_hook("broken", "a"), healthy)
    app.set_failing("broken")
    app.run("rotate", NAME, code=3)
    app.take_log()
    app.configure(healthy)
    app.wait(hours=1)
    assert app.take_log() == []


def test_the_leak_of_an_old_key_does_not_claim_a_restart(app):
    app.configure(app.hook("restart"))
    app.run("rotate", NAME)
    app.take_log()
    result = app.stand.run("leaked", "--yes", given=app.first)
    output = " ".join((result.stdout + result.stderr).split())
    assert (result.returncode, app.take_log()) == (0, [])
    assert "succeeded" not in output
    assert f"needs a restart: run `rotator deliver {NAME}`" in output


def test_a_push_that_does_not_read_the_key_fails_and_keeps_the_old_key_enabled(app):
    reads = app.hook("reads", "cat > pushed", push=True)
    app.configure(reads, app.hook("ignores", push=True), app.hook("restart"))
    output = app.run("rotate", NAME, code=3)
    assert f"push hook #2 (echo in {app.folder}) failed: it did not read the key" in output
    assert "#1" not in output
    assert app.take_log() == ["reads", "ignores"]
    app.use(app.stand.value())
    app.drain(code=1)
    assert app.stand.works(app.first)


def test_after_a_leak_a_push_that_does_not_read_the_key_stops_no_restart(app):
    app.configure(app.hook("ignores", push=True), app.hook("restart"))
    assert "did not read the key" in app.run("rotate", NAME, "--compromised", code=3)
    assert app.take_log() == ["ignores", "restart"]


def test_after_a_leak_a_push_that_exits_with_an_error_still_stops_its_restart(app):
    app.configure(app.hook("push", "cat; false", push=True), app.hook("restart"))
    app.run("rotate", NAME, "--compromised", code=3)
    assert app.take_log() == ["push"]


def test_a_hook_gets_the_user_name_also_if_the_scheduler_does_not_set_it(app, monkeypatch):
    for name in ("USER", "LOGNAME"):
        monkeypatch.delenv(name, raising=False)
    app.configure(app.hook("restart", 'echo "$USER $LOGNAME" > user'))
    app.run("rotate", NAME)
    assert (app.folder / "user").read_text().split() == [pwd.getpwuid(os.getuid()).pw_name] * 2


@pytest.mark.slow
def test_the_output_of_a_failing_hook_is_shown_but_never_audited(app):
    (app.folder / "output").write_text("password=hunter2")
    app.configure(app.hook("restart", "cat output; exit 5"))
    assert "hunter2" in app.run("rotate", NAME, code=3)
    for _ in range(6):
        app.wait(code=None, hours=1)
    app.run("deliver", NAME, code=3)
    app.run("rotate", NAME, "--compromised", code=3)
    app.drain(code=None)
    trail = str(app.stand.events())
    assert "exit code 5" in trail
    assert "hunter2" not in trail
