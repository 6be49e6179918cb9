"""The commands of the how-to pages run, and do what the pages say."""

import hashlib
import os
import shlex
import shutil
import subprocess

import pytest

from tests.support.docs.documented_commands import confirm_at_a_terminal, run
from tests.support.docs.guides import blocks
from tests.support.docs.markdown import blocks as samples
from tests.support.embedded import EmbeddedStand
from tests.support.stand import Stand

pytestmark = pytest.mark.slow


@pytest.fixture(params=["stand", "embedded"])
def any_store(request, monkeypatch) -> Stand:
    """A stand with a first key, for each store."""
    stand = request.getfixturevalue(request.param)
    monkeypatch.chdir(stand.folder)
    assert stand.call("run", "--once").exit_code == 0
    return stand


def follow(stand: Stand, page: str, section: str = "") -> None:
    """Run the shell blocks of a page or section. rotator runs in this process, to save time."""
    lines = "".join(blocks(page, section)).splitlines()
    assert lines
    for line in lines:
        if line.startswith("rotator "):
            result = stand.call(*shlex.split(line.partition(">")[0], comments=True)[1:])
            assert result.exit_code == 0, (line, result.output)
        else:
            environment = {"PATH": os.environ["PATH"], "STORE": str(stand.folder / "store")}
            subprocess.run(["bash", "-c", line], check=True, cwd=stand.folder, env=environment)


def revoke_from_file(stand: Stand, key: str):
    """Run the documented command for a report that contains `key`."""
    (block,) = blocks("leaked-key.md", "Revoke every key in a file")
    command, _, name = block.partition("<")
    report = stand.folder / name.strip()
    report.write_text(f'{{"secret": "{key}"}}')
    # The command reads file descriptor 0, which click's test runner does not replace.
    original = os.dup(0)
    try:
        with report.open("rb") as file:
            os.dup2(file.fileno(), 0)
        return stand.call(*command.split()[1:])
    finally:
        os.dup2(original, 0)
        os.close(original)


def works(stand: Stand, key: str) -> bool:
    return stand.sandbox.account.works(hashlib.sha256(key.encode()).hexdigest())


def test_the_everyday_commands_run(any_store: Stand) -> None:
    first = any_store.value()
    follow(any_store, "operations.md")
    assert any_store.value() == first, "the rotation was rolled back"
    assert len(any_store.issued()) == 2


def test_the_alert_rules_and_the_dashboard_are_generated(stand: Stand) -> None:
    follow(stand, "monitoring.md", "Monitor the daemon")


def test_the_documented_limit_reaches_the_key(embedded: EmbeddedStand) -> None:
    target, *_ = samples("toml", "spending")
    embedded.write([], more=target)
    run(embedded, "rotator run --once")
    (key,) = embedded.issued().values()
    assert (key["limit"], key["limit_reset"]) == (50, "monthly")


def test_the_python_sample_uses_each_new_key_without_a_restart(embedded: EmbeddedStand) -> None:
    run(embedded, "rotator run --once")
    preamble, *recipes = samples("python", "applications")
    (recipe,) = (recipe for recipe in recipes if recipe.startswith("# OpenRouter's SDK"))
    file = embedded.store / "secret/apps/billing-api.env"
    sample = preamble.replace("/run/billing/openrouter.env", str(file)) + recipe
    names = {}
    exec(sample, names)  # noqa: S102
    for _ in range(2):
        assert names["client"].chat.send(
            model="sandbox/echo",
            messages=[{"role": "user", "content": "ping"}],
            server_url=embedded.sandbox.openrouter_url,
        )
        run(embedded, "rotator rotate billing-api --compromised")


def test_uninstalling_keeps_the_served_key(any_store: Stand) -> None:
    served = any_store.value()
    follow(any_store, "uninstall.md")
    assert any_store.value() == served
    assert works(any_store, served)


def test_a_leaked_key_is_replaced_and_revoked(any_store: Stand) -> None:
    leaked = any_store.value()
    result = revoke_from_file(any_store, leaked)
    assert result.exit_code == 0, result.output
    assert not works(any_store, leaked)
    assert works(any_store, any_store.value())


def test_a_leaked_key_is_deleted_while_the_database_is_damaged(embedded: EmbeddedStand) -> None:
    embedded.call("run", "--once")
    leaked = embedded.value()
    (embedded.store / "rotator.db").write_bytes(b"damaged" * 1000)
    result = revoke_from_file(embedded, leaked)
    assert result.exit_code == 3, result.output
    assert embedded.issued()[embedded.served()]["deleted"]


def test_a_target_gets_a_new_key_after_a_leak_with_a_lost_database(embedded: EmbeddedStand) -> None:
    embedded.call("run", "--once")
    leaked = embedded.value()
    for file in embedded.store.glob("rotator.db*"):
        file.unlink()
    advice = " ".join(revoke_from_file(embedded, leaked).output.split())
    assert not works(embedded, leaked)
    (block,) = blocks("leaked-key.md", "If the database is lost")
    for line in block.splitlines():
        assert f"`{line.replace('NAME', 'billing-api')}`" in advice
        run(embedded, line)
    assert works(embedded, embedded.value())


def test_a_backup_of_the_embedded_store_can_be_restored(
    embedded: EmbeddedStand, monkeypatch
) -> None:
    monkeypatch.chdir(embedded.folder)
    embedded.call("run", "--once")
    served = embedded.value()
    to_file, to_pipe = blocks("backup.md", "Back up the embedded store")
    from_file, from_pipe = blocks("backup.md", "Restore the embedded store")
    run(embedded, to_file)
    piped = run(embedded, to_pipe).stdout_bytes
    answer = confirm_at_a_terminal(monkeypatch)
    for command, given in ((from_file, answer), (from_pipe.partition("<")[0], piped)):
        shutil.rmtree(embedded.store)
        run(embedded, command, given=given)
        assert embedded.value() == served


def test_the_files_alone_recover_the_served_key(embedded: EmbeddedStand) -> None:
    embedded.call("run", "--once")
    served = embedded.value()
    for file in embedded.store.glob("rotator.db*"):
        file.unlink()
    follow(embedded, "backup.md", "Adopt the existing keys")
    assert embedded.value() == served


def test_a_store_that_was_moved_manually_keeps_its_key(embedded: EmbeddedStand) -> None:
    embedded.call("run", "--once")
    served, moved = embedded.served(), embedded.folder / "moved"
    embedded.store.rename(moved)
    embedded.path.write_text(embedded.path.read_text().replace(str(embedded.store), str(moved)))
    follow(embedded, "backup.md", "Adopt the existing keys")
    assert embedded.document("status")["targets"][0]["served"]["hash"] == served
