"""Applications that `rotator add` has set up, and the machine on which they run.

Everything goes through the command line, the files and the simulated OpenRouter.
"""

import json
import re
from collections.abc import Collection, Iterator
from contextlib import ExitStack, chdir, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from math import ceil
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import Result

from rotator.sandbox.openrouter import ApiError, key_hash
from rotator.sandbox.server import Sandbox
from tests.support.clock import ShiftedClock, skip_sleeps
from tests.support.command_line import run_cli

START = datetime(2027, 1, 4, 10, tzinfo=UTC)

RESTART = (
    "echo >> restarts; test -e stale || { test ! -e broken && cp .env loaded && test ! -e flaky; }"
)
"""Loads the key unless the file `broken` exists. With the file `flaky`, it fails afterwards.

With the file `stale`, it succeeds without loading the key, as `docker compose restart` does.
"""

PUSH = f'echo "OPENROUTER_API_KEY=$(cat)" > .env; {RESTART}'
"""Saves the key in a file that rotator does not know, and restarts."""

MONTHLY_LIMIT = 50
_DAILY_SPENDING = 3
"""What the application with the limit tries to spend, so that it reaches the limit every month."""

_ACTIVE_KEY = re.compile(r"^OPENROUTER_API_KEY=(sk-or-\S+)", re.MULTILINE)


class Traffic(StrEnum):
    BUSY = "busy"
    WEEKLY = "weekly"
    FREE = "free"
    IDLE = "idle"


def read_active_key(file: Path) -> str | None:
    """Return the key that an application would load from a file, or None."""
    match = _ACTIVE_KEY.search(file.read_text()) if file.exists() else None
    return match[1] if match else None


class Setup(StrEnum):
    LIMITED = "limited"
    SHARED = "shared"
    PUSHED = "pushed"


@dataclass(eq=False)
class Target:
    """A target, which has two applications if they share its key.

    Attributes:
        secret: the name of its file in the store, which a rename does not change.
        former_name: the name before a rename, while its hooks still have it; or "".
        hold_ends: when the owner releases its hold, or None if it has none.
        revoked_at: when one of its keys last leaked, or None.
        has_reused_name: whether it took the former name of a renamed target.
    """

    name: str
    secret: str
    setup: Setup
    former_name: str = ""
    hold_ends: datetime | None = None
    revoked_at: datetime | None = None
    has_reused_name: bool = False


@dataclass(eq=False)
class Application:
    """An application, and what its owner has done to it.

    Attributes:
        change: the owner's change that rotator has not been told about yet, or "".
        change_began: when the owner made that change.
        change_ends: when the owner completes or undoes that change.
    """

    target: Target
    directory: Path
    traffic: Traffic
    change: str = ""
    change_began: datetime = START
    change_ends: datetime = START
    last_request: datetime = START

    def __str__(self) -> str:
        return f"{self.directory.name} of {self.target.name}"

    @property
    def env_file(self) -> Path:
        return self.directory / ".env"

    @property
    def loaded_key(self) -> str | None:
        return read_active_key(self.directory / "loaded")

    @property
    def restarts(self) -> int:
        file = self.directory / "restarts"
        return len(file.read_text()) if file.exists() else 0


class Machine:
    """A home directory with rotator's default configuration, and a clock that can be advanced."""

    def __init__(self, home: Path, sandbox: Sandbox, clock: ShiftedClock) -> None:
        self.home = home
        self.sandbox = sandbox
        self.account = sandbox.account
        self.clock = clock
        self.config = home / ".config/rotator/config.toml"
        self.store = home / ".local/share/rotator"
        self.history: list[str] = []
        self._events_read = 0

    def note(self, text: str) -> None:
        self.history.append(f"day {(self.clock() - START) / timedelta(days=1):.2f}: {text}")

    def rotator(self, *arguments: object, given: str = "") -> Result:
        """Run a command in this process. `given` is the input of `leaked`."""
        environment = dict.fromkeys(("ROTATOR_CONFIG", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "PWD"))
        environment["HOME"] = str(self.home)
        environment["OPENROUTER_MANAGEMENT_KEY"] = self.sandbox.management_key
        words = list(map(str, arguments))
        if words[0] == "add":
            words += ["--yes", "--base-url", self.sandbox.openrouter_url]
        else:
            # Without a configuration, `leaked` would use the real provider's address.
            words = ["--config", str(self.config), *words]
        with patch("rotator.cli.commands.leaked.command.read_input", given.encode):
            result = run_cli(*words, env=environment, catch_exceptions=False)
        if result.exit_code or arguments[0] not in ("run", "status"):
            output = " ".join(result.output.split())[:600]
            self.note(f"rotator {arguments[0]} -> {result.exit_code}: {output}")
        return result

    def status(self) -> tuple[int, dict]:
        """Return the exit code and the document of `status --json`."""
        result = self.rotator("status", "--json")
        return result.exit_code, json.loads(result.stdout.splitlines()[-1])

    def read_new_events(self) -> list[dict]:
        """Return the audit events since the previous call."""
        (trail,) = self.home.rglob("audit.jsonl")
        lines = trail.read_text().splitlines()[self._events_read :]
        self._events_read += len(lines)
        return list(map(json.loads, lines))

    def create_key(self) -> str:
        """Create a key in the console, and return its plaintext."""
        owner = f"Bearer {self.sandbox.management_key}"
        return self.account.create_key(owner, {"name": "console"})["key"]

    def works(self, key: str | None) -> bool:
        return key is not None and self.account.works(key_hash(key))

    def look_up(self, key: str) -> dict:
        """Return OpenRouter's record of a key, even if the key is deleted."""
        return next(row for row in self.account.all_keys() if row["hash"] == key_hash(key))

    def list_served_keys(self) -> dict[str, str]:
        """Return the key in each of the store's files, by the name that `add` gave the file."""
        files = (self.store / "secret").glob("*.env")
        return {file.stem: key for file in files if (key := read_active_key(file))}

    def pass_time(self, duration: timedelta, applications: Collection[Application]) -> None:
        """Advance the clock, and send the due requests. Free models are called at least daily."""
        steps = ceil(duration / timedelta(days=1))
        for remaining in reversed(range(steps)):
            self.clock.advance(duration / steps)
            for application in applications:
                if remaining == 0 or application.traffic is Traffic.FREE:
                    self.send_requests(application)

    def send_requests(self, application: Application) -> None:
        """Send the request that is due by an application's traffic. A rejection is ignored."""
        key = application.loaded_key
        days = (self.clock() - application.last_request) / timedelta(days=1)
        if key is None or application.traffic is Traffic.IDLE:
            return
        if application.traffic is Traffic.WEEKLY and days < 7:
            return
        application.last_request = self.clock()
        model = "sandbox/echo:free" if application.traffic is Traffic.FREE else "sandbox/echo"
        with suppress(ApiError):
            self.account.complete(f"Bearer {key}", {"model": model})
            if application.target.setup is Setup.LIMITED and application.change != "paste":
                self.account.spend(key_hash(key), round(days * _DAILY_SPENDING, 2))


@contextmanager
def open_machine(home: Path, seed: int) -> Iterator[Machine]:
    """Start a sandbox, and put rotator on its clock."""
    clock = ShiftedClock()
    clock.advance(START - clock())
    with ExitStack() as stack:
        sandbox = stack.enter_context(Sandbox(with_vault=False, now=clock, seed=seed))
        stack.enter_context(chdir(home))
        skip_sleeps(clock, stack.enter_context(pytest.MonkeyPatch.context()).setattr)
        yield Machine(home, sandbox, clock)
