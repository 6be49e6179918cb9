"""A daemon that has not been reloaded does not undo `rotator add --limit none`."""

import pytest

from tests.support.daemon.harness import running, wait_until_reconciled, wait_until_resynced
from tests.support.stand import CALM, eventually


def limits(stand):
    return {key["limit"] for key in stand.issued().values()}


@pytest.fixture
def outdated(stand, monkeypatch):
    """Remove a limit, and let the daemon start with the configuration from before."""
    stand.write(["a"], policy=CALM)
    stand.call("run", "--once")
    assert stand.call("add", "--name", "a", "--limit", "5", "--yes").exit_code == 0
    config = stand.config()
    assert stand.call("add", "--name", "a", "--limit", "none", "--yes").exit_code == 0
    monkeypatch.setattr(type(stand), "config", lambda _: config)


def test_neither_a_resync_nor_a_rotation_sets_the_limit_again(stand, outdated):
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        wait_until_reconciled(daemon, "a")
        daemon.rotate_all()
        eventually(lambda: len(stand.issued()) == 2, "a is rotated")
    assert limits(stand) == {None}


def test_the_limit_stays_in_force_if_the_file_is_invalid(stand, outdated):
    stand.path.write_text("[[target")
    with running(stand):
        eventually(lambda: limits(stand) == {5}, "the limit is set")
