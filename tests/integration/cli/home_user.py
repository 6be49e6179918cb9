"""A user who runs `rotator add` in a new home directory."""

import hashlib
import re
from datetime import timedelta

import pytest

from rotator.config import load
from rotator.secret import API_KEY_PATTERN
from tests.support.clock import skip_sleeps
from tests.support.command_line import run_cli
from tests.support.stand import FIELD


class User:
    """Runs commands without ``--config``. Has one application, whose key is in `env`."""

    def __init__(self, stand):
        self.stand, self.account, self.home = stand, stand.sandbox.account, stand.folder
        self.key = self.create_key(limit=50, limit_reset="monthly")
        self.env = self.write("billing/.env", f"PASSWORD=hunter2\n{FIELD}={self.key}\n")
        self.config = self.home / ".config/rotator/config.toml"
        self.store = self.home / ".local/share/rotator"

    @staticmethod
    def hash(key):
        return hashlib.sha256(key.encode()).hexdigest()

    def create_key(self, name="console", **settings):
        owner = f"Bearer {self.stand.sandbox.management_key}"
        return self.account.create_key(owner, {"name": name, **settings})["key"]

    def write(self, name, text):
        file = self.home / name
        file.parent.mkdir(0o755, parents=True, exist_ok=True)
        file.write_bytes(text if isinstance(text, bytes) else text.encode())
        return file

    def run(self, *arguments, code=0, given=None, **environment):
        """Run a command, check its exit code unless `code` is None, and return its output on one line."""
        result = run_cli(*arguments, stdin=given, env=environment)
        assert code in (None, result.exit_code), (result.output, result.exception)
        assert not re.search(f"{API_KEY_PATTERN.pattern}|hunter2", result.output)
        return " ".join(result.output.split())

    def add(self, *arguments, url=None, **options):
        url = url or self.stand.sandbox.openrouter_url
        return self.run("add", "--yes", "--base-url", url, *arguments, **options)

    def init(self, *files):
        url = self.stand.sandbox.openrouter_url
        return self.run("init", "--base-url", url, "--store", self.store, *files)

    def refuse(self, *arguments, **options):
        """Run an `add` that must exit with 2 and change nothing, and return its output."""
        before = self.snapshot()
        output = self.add(*arguments, code=2, **options)
        assert self.snapshot() == before
        return output

    def snapshot(self):
        """Return the account's keys, and the content of all files except SQLite's temporary ones."""
        files = (file for file in self.home.rglob("*") if not file.name.endswith(("-shm", "-wal")))
        return self.stand.issued(), {file: file.is_file() and file.read_bytes() for file in files}

    def targets(self):
        """Return each target's `files`, by the target's name."""
        return {target.name: list(target.files) for target in load(self.config).targets}

    def commands(self):
        return [hook.call[-1] for hook in load(self.config).hooks]

    def keys_in(self, file):
        return API_KEY_PATTERN.findall(file.read_text())

    def served(self, name="billing"):
        (key,) = self.keys_in(self.store / "secret" / f"{name}.env")
        return key

    def wait(self, code=0, **duration):
        """Advance the clock, and run once, as cron would."""
        self.stand.times.shift += timedelta(**duration)
        return self.run("run", "--once", code=code)


@pytest.fixture
def user(embedded, monkeypatch):
    user = User(embedded)
    for name in ("ROTATOR_CONFIG", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "PWD"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(embedded.folder))
    monkeypatch.setenv("OPENROUTER_MANAGEMENT_KEY", embedded.sandbox.management_key)
    monkeypatch.chdir(user.env.parent)
    return user


@pytest.fixture
def instant_sleep(embedded, monkeypatch):
    """Like the shared fixture of this name, with the embedded stand's clock."""
    skip_sleeps(embedded.times, monkeypatch.setattr)
