"""Each way to lose state, crossed with each command that must survive it."""

import re
import shutil
from datetime import timedelta
from itertools import product

import pytest

from rotator.adapters.clock import SystemClock
from tests.support import tiers
from tests.support.command_line import run_cli
from tests.support.stand import FIELD

LOSSES = (
    "database",
    "database and configuration",
    "store",
    "store and configuration",
    "outdated copy",
    "uninstall and configuration",
)
COMMANDS = ("leaked", "adopt", "run", "init", "add", "uninstall")
SHAPES = tuple(product((1, 6), ("default", "other")))
"""The number of targets and their workspace. Every loss and every command meets all four."""

ROWS = [
    (loss, command, *SHAPES[(row + column) % len(SHAPES)])
    for (row, loss), (column, command) in product(enumerate(LOSSES), enumerate(COMMANDS))
]


class Installation:
    """Applications whose own files rotator updates, each with a limit of $50."""

    def __init__(self, user, monkeypatch, count, workspace):
        self.user, self._monkeypatch = user, monkeypatch
        self.url = ("--base-url", user.stand.sandbox.openrouter_url)
        settings = {"limit": 50, "limit_reset": "monthly"}
        if workspace == "other":
            settings["workspace_id"] = user.account.add_workspace("Other", "other")
        self.files = [
            user.write(f"app{number}/.env", f"{FIELD}={user.create_key(**settings)}\n")
            for number in range(count)
        ]
        monkeypatch.setattr(SystemClock, "now", lambda _: user.stand.times())
        user.add(*self.files)
        self.lift_rate_limit()
        self.rotate()
        self.remove_old_keys()

    def call(self, *arguments, may_fail=False):
        """Run a command that may refuse or need attention, but fails only if `may_fail`."""
        result = run_cli(*arguments)
        assert isinstance(result.exception, SystemExit | None), result.exception
        # The audit trail is in the store, and only an adoption recreates a lost store.
        may_fail |= not self.user.store.exists() and "audit trail" in result.output
        assert result.exit_code in {0, 2, 3} or may_fail, (arguments, result.output)
        return result

    def keys(self):
        return [key for file in self.files for key in self.user.keys_in(file)]

    def existing(self):
        """Return the account's keys by hash, without the fixture's unrelated key."""
        unrelated = self.user.hash(self.user.key)
        keys = self.user.stand.issued().items()
        return {name: key for name, key in keys if not key["deleted"] and name != unrelated}

    def rotate(self):
        before = self.keys()
        output = self.call("rotate", "--all", "--yes").output
        assert not {*before} & {*self.keys()}, output

    def advance(self, days):
        self.user.stand.times.shift += timedelta(days=days)

    def lift_rate_limit(self):
        text = self.user.config.read_text()
        if "\nwrites_per_minute" not in text:
            table = "[openrouter]\n"
            self.user.config.write_text(text.replace(table, f"{table}writes_per_minute = 6000\n"))

    def remove_old_keys(self):
        for days in (5, 8):
            self.advance(days)
            self.call("run", "--once")

    def lose(self, loss):
        store, copy = self.user.store, self.user.home / "copy"
        if loss == "outdated copy":
            shutil.copytree(store, copy)
        self.rotate()
        if loss == "outdated copy":
            self.remove_old_keys()
            shutil.rmtree(store)
            copy.rename(store)
        elif loss.startswith("store"):
            shutil.rmtree(store)
        elif loss.startswith("database"):
            for file in store.glob("rotator.db*"):
                file.unlink()
        else:
            self.uninstall()
        if loss.endswith("configuration"):
            self.user.config.unlink()

    def uninstall(self):
        result = self.call("uninstall", "--yes")
        if self.user.config.exists():
            assert all(name in result.output for name in self.existing()), result.output

    def run(self, command):
        if command == "uninstall":
            self.uninstall()
        elif command == "leaked":
            leaked = self.keys()[0]
            url = () if self.user.config.exists() else self.url
            self._monkeypatch.setattr(
                "rotator.cli.commands.leaked.command.read_input", leaked.encode
            )
            output = self.call("leaked", "--yes", *url).output
            # Without a configuration, the key counts as another installation's, which must stop it.
            assert "Another installation" in output if url else not self.user.stand.works(leaked)
        else:
            arguments = {
                "adopt": ("--all",),
                "run": ("--once",),
                "init": (*self.url, "--store", self.user.store, *self.files),
                "add": ("--yes", *self.url, *self.files),
            }
            self.call(command, *arguments[command])

    def recover(self, instance):
        """Follow the manual's steps for a lost configuration."""
        user = self.user
        if not user.config.exists() and "rotator adopt --all" not in user.init():
            text = user.config.read_text().partition("[[target]]")[0]
            user.config.write_text(re.sub(r"(?m)^instance = .*", instance, text))
        self.lift_rate_limit()
        user.run("adopt", "--all")
        has_revoked_key = not user.stand.works(self.keys()[0])  # which fails that file's delivery
        self.call("run", "--once", may_fail=has_revoked_key)
        if not any(user.targets().values()):
            user.add(*self.files)
        self.call("run", "--once", may_fail=has_revoked_key)


@pytest.mark.slow
@pytest.mark.usefixtures("instant_sleep")
@pytest.mark.parametrize(
    ("loss", "command", "count", "workspace"),
    dict.fromkeys([ROWS[0], *tiers.sample(ROWS, one_in=18, seed="lost state")]),
)
def test_recovery_ends_with_working_applications(
    user, monkeypatch, *, loss, command, count, workspace
):
    installation = Installation(user, monkeypatch, count, workspace)
    instance = re.search(r"(?m)^instance = .*", user.config.read_text())[0]
    installation.lose(loss)
    installation.run(command)
    assert all(map(user.stand.works, installation.keys()[command == "leaked" :]))
    installation.recover(instance)
    if command == "leaked" and loss.endswith("configuration"):
        installation.run(command)
    if not user.stand.works(installation.keys()[0]):
        assert command == "leaked"
        output = installation.call("rotate", "app0", "--overwrite-foreign").output
        if loss == "store":
            # Not even the secret shows that the revoked key was this target's, so its owner has to
            # replace it in the file.
            assert str(installation.files[0]) in output
            installation.files[0].write_text(f"{FIELD}={user.served('app0')}\n")
            user.run("deliver", "app0")
    if (loss, command) == ("outdated copy", "uninstall"):
        # The store's files have deleted keys, and the ledgers that knew them are gone.
        for name in user.targets():
            assert f"rotate {name} --overwrite-foreign" in user.run("status", code=3)
            installation.call("rotate", name, "--overwrite-foreign")

    status = installation.call("status").output
    assert all(map(user.stand.works, installation.keys())), status
    served = map(user.hash, installation.keys())
    limits = {installation.existing()[name]["limit"] for name in served}
    assert limits == {50} or "restriction" in status, status
    installation.rotate()
    installation.remove_old_keys()
    assert set(installation.existing()) == set(map(user.hash, installation.keys()))
    installation.uninstall()
