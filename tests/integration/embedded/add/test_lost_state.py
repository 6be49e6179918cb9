"""Each way to lose state, crossed with each command that must survive it."""

from __future__ import annotations

import re
import shutil
from datetime import timedelta
from itertools import product

import pytest
from click.testing import CliRunner

from rotator.cli.app import cli
from tests.integration.embedded.test_workflows import set_local_clock
from tests.support import tiers
from tests.support.stand import FIELD, preserve_logging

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
        user.add(*self.files)
        self.rotate()
        self.remove_old_keys()

    def call(self, *arguments, given=None):
        """Run a command that may refuse or need attention, but must not fail."""
        with preserve_logging():
            result = CliRunner().invoke(cli, list(map(str, arguments)), given, prog_name="rotator")
        assert isinstance(result.exception, SystemExit | None), result.exception
        assert result.exit_code in {0, 2, 3}, (arguments, result.output)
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
        set_local_clock(self._monkeypatch, self.user.stand.times.shift)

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
            output = self.call("leaked", "--yes", *url, given=leaked).output
            assert not self.user.stand.works(leaked), output
        else:
            arguments = {
                "adopt": ("--all",),
                "run": ("--once",),
                "init": (*self.url, "--store", self.user.store, *self.files),
                "add": ("--yes", *self.url, *self.files),
            }
            self.call(command, *arguments[command])

    def recover(self, instance):
        """Follow the steps in `docs/backup.md`."""
        user = self.user
        if not user.config.exists():
            had_store = any(user.store.glob("secret/*.env"))
            user.init()
            if not had_store:
                text = user.config.read_text().partition("[[target]]")[0]
                user.config.write_text(re.sub(r"(?m)^instance = .*", instance, text))
        user.run("adopt", "--all")
        self.call("run", "--once")
        if not any(user.targets().values()):
            user.add(*self.files)
        self.call("run", "--once")


@pytest.mark.usefixtures("instant_sleep")
@pytest.mark.parametrize(
    ("loss", "command", "count", "workspace"), tiers.sample(ROWS, one_in=13, seed="lost state")
)
def test_recovery_ends_with_working_applications(
    user, monkeypatch, *, loss, command, count, workspace
):
    installation = Installation(user, monkeypatch, count, workspace)
    instance = re.search(r"(?m)^instance = .*", user.config.read_text())[0]
    installation.lose(loss)
    installation.run(command)
    assert all(map(user.stand.works, installation.keys()[command == "leaked" :]))
    if command == "leaked" and loss == "store and configuration":
        # Nothing knows this file any more, so its owner replaces the revoked key.
        installation.files[0].write_text(f"{FIELD}={user.create_key(limit=50)}\n")
    installation.recover(instance)

    status = installation.call("status").output
    assert all(map(user.stand.works, installation.keys())), status
    served = map(user.hash, installation.keys())
    limits = {installation.existing()[name]["limit"] for name in served}
    assert limits == {50} or "restriction" in status, status
    installation.rotate()
    installation.remove_old_keys()
    assert set(installation.existing()) == set(map(user.hash, installation.keys()))
    installation.uninstall()
