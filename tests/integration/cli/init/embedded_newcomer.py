"""A new user who runs `rotator init --store`, and the fixtures that provide that user."""

import hashlib
from datetime import timedelta

import pytest

from rotator.env_file import parse_env_file
from tests.support.command_line import run_cli
from tests.support.stand import FIELD


class User:
    """Runs commands without ``--config``, in the directory of an application with one key."""

    def __init__(self, stand):
        self.stand, self.account = stand, stand.sandbox.account
        self.key = stand.make_key()
        self.hash = hashlib.sha256(self.key.encode()).hexdigest()
        self.env = self.write("billing/.env", f"PASSWORD=hunter2\n{FIELD}={self.key}\n")
        self.config = self.env.with_name("config.toml")

    def write(self, name, text, encoding="utf-8"):
        file = self.stand.folder / name
        file.parent.mkdir(0o755, exist_ok=True)
        file.write_bytes(text.encode(encoding))
        return file

    def run(self, *arguments, code=0, given=None, **environment):
        """Run a command, check its exit code, and return its output on one line."""
        result = run_cli(*arguments, stdin=given, env=environment)
        assert result.exit_code == code, (result.output, result.exception)
        assert self.key not in result.output
        return " ".join(result.output.split())

    def init(self, *files, store="../store", **options):
        arguments = ("--store", store) if store is not None else ()
        url = self.stand.sandbox.openrouter_url
        return self.run("init", "--base-url", url, *arguments, *map(str, files), **options)

    def stored(self):
        """Return the variables in each of the store's files, by the file's stem."""
        files = self.stand.store.glob("secret/*.env")
        return {file.stem: parse_env_file(file.read_text()) for file in files}

    def wait(self, code=0, **duration):
        """Advance the clock, and run once, as cron would."""
        self.stand.times.shift += timedelta(**duration)
        return self.run("run", "--once", code=code)


@pytest.fixture
def user(embedded, monkeypatch):
    user = User(embedded)
    for name in ("ROTATOR_CONFIG", "VAULT_ADDR", "BAO_ADDR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(embedded.folder))
    monkeypatch.setenv("OPENROUTER_MANAGEMENT_KEY", embedded.sandbox.management_key)
    monkeypatch.chdir(user.env.parent)
    return user


@pytest.fixture
def stand(embedded):
    """Lets `instant_sleep` use the embedded stand's clock."""
    return embedded
