"""``python -m tests.chaos.operator_workload MINUTES SEED``: people work beside a daemon with its defaults.

They delete secrets, paste keys, and write old values back, as a deployment does. Some secrets are in an
engine that deletes each version after five minutes, and OpenRouter's clock is two hours behind. After
each trouble every application must have a working key again within two minutes. Until then, `status` and
`check` say what is wrong.
"""

from __future__ import annotations

import hashlib
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from sandbox.server import Sandbox
from tests.e2e.harness import FIELD, Client, Running, eventually
from tests.support.paths import EXECUTABLE
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer

TARGETS = 300
SHORT_LIVED = 20
"""So many of them are where Vault deletes each version after five minutes."""

LONGEST = 120.0
BETWEEN = 15.0
"""Seconds between two troubles."""

CONFIG = """\
instance = "day"
[openrouter]
base_url = "{openrouter}"
management_key = {{ env = "DAY_KEY" }}
writes_per_minute = 600
[vault]
address = "{vault}"
auth = {{ method = "token", token = {{ env = "DAY_TOKEN" }} }}
state = "secret/rotator"
[audit]
path = "{folder}/audit.jsonl"
[http]
listen = "127.0.0.1:0"
"""


@dataclass
class Day:
    """The daemon, its services, and what people did.

    Attributes:
        refused: by target, since when applications are refused.
        repaired: how long each trouble lasted, in seconds.
        troubles: how often each was made.
        wrong: what should not be.
    """

    sandbox: Sandbox
    vault: Client
    folder: Path
    environment: dict[str, str]
    rng: random.Random
    leaked: dict[str, str] = field(default_factory=dict)
    refused: dict[str, float] = field(default_factory=dict)
    repaired: list[float] = field(default_factory=list)
    troubles: Counter[str] = field(default_factory=Counter)
    wrong: list[str] = field(default_factory=list)

    def path(self, name: str) -> str:
        return f"{'short' if int(name[1:]) < SHORT_LIVED else 'secret'}/data/apps/{name}"

    def value(self, name: str) -> str | None:
        """Return what an application reads."""
        _, found = self.vault.call("GET", f"/v1/{self.path(name)}")
        data = ((found or {}).get("data") or {}).get("data") or {}
        value = data.get(FIELD)
        return value if isinstance(value, str) else None

    def put(self, name: str, value: str) -> None:
        self.vault.call("POST", f"/v1/{self.path(name)}", {"data": {FIELD: value}})

    def rotator(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = [str(EXECUTABLE), *words]
        return subprocess.run(
            command, env=self.environment, capture_output=True, text=True, check=False, timeout=300
        )

    def look(self) -> None:
        """Let every application use its key, and note who is refused, and for how long."""
        for number in range(TARGETS):
            name, value = f"t{number}", self.value(f"t{number}")
            works = value is not None and self.sandbox.account.works(
                hashlib.sha256(value.encode()).hexdigest()
            )
            now = time.monotonic()
            if works and name in self.refused:
                self.repaired.append(now - self.refused.pop(name))
            elif not works:
                lasted = now - self.refused.setdefault(name, now)
                if lasted > LONGEST:
                    self.wrong.append(f"{name} has had no working key for {lasted:.0f} s")

    def trouble(self) -> None:
        """Let one person do one thing."""
        name = f"t{self.rng.randrange(TARGETS)}"
        what = self.rng.choice(("delete", "old value", "leaked value", "new key", "gone", "empty"))
        self.troubles[what] += 1
        if what == "delete":
            self.vault.call("DELETE", f"/v1/{self.path(name)}")
        elif what == "empty":
            self.vault.call("POST", f"/v1/{self.path(name)}", {"data": {"OTHER": "stays"}})
        elif what == "old value":
            before = self.value(name)
            self.rotator("rotate", name)
            self.put(name, before or "")
        elif what == "leaked value":
            # The same one again and again, as a pipeline does.
            name = self.rng.choice(sorted(self.leaked))
            self.put(name, self.leaked[name])
        elif what == "new key":
            bearer = f"Bearer {self.sandbox.management_key}"
            made: Any = self.sandbox.account.create_key(bearer, {"name": "by hand"})
            self.put(name, made["key"])
        else:
            value = self.value(name) or ""
            self.sandbox.account.set_deleted(hashlib.sha256(value.encode()).hexdigest())
        self.look()
        if self.refused:
            self.is_told()

    def is_told(self) -> None:
        """Check that both commands say that somebody is refused, if that is still so afterwards."""
        before = set(self.refused)
        told = {word: self.rotator(word) for word in ("status", "check")}
        self.look()
        lasting = before & set(self.refused)
        for word, result in told.items():
            for name in lasting:
                # `status` reads no values, so of a changed one it says only that it is new.
                named = re.search(rf"\b{name}[,:]", result.stdout)  # one sentence may name several
                if named is None or (word == "check" and result.returncode != 3):
                    text = result.stdout[-400:]
                    self.wrong.append(f"{word} says nothing of {name}: {result.returncode} {text}")


def main(arguments: list[str]) -> int:
    """Live such a day, and print what happened; 0 if all went well."""
    minutes = float(arguments[0]) if arguments else 60.0
    seed = int(arguments[1]) if len(arguments) > 1 else random.randrange(1_000_000)
    binary = find_program("vault")
    folder = Path(tempfile.mkdtemp(prefix="rotator-day-"))
    behind = lambda: datetime.now(UTC) - timedelta(hours=2)  # noqa: E731
    server = VaultServer(binary)
    server.start()
    try:
        with Sandbox(with_vault=False, now=behind) as sandbox:
            day = _begin(sandbox, server, folder, random.Random(seed))
            daemon = Running(
                ["run"],
                day.environment,
                folder / "d",
                fork=False,
            )
            try:
                _live(day, minutes * 60)
            finally:
                day.wrong += [] if daemon.alive() else ["the daemon ended"]
                daemon.stop()
    finally:
        server.close()
    longest = max(day.repaired, default=0.0)
    print(f"seed {seed}, {minutes:g} minutes, {TARGETS} targets: {dict(day.troubles)}")
    print(f"{len(day.repaired)} times applications were refused, for {longest:.0f} s at most")
    for each in dict.fromkeys(day.wrong):
        print(f"WRONG: {each}")
    return 1 if day.wrong else 0


def _begin(sandbox: Sandbox, server: VaultServer, folder: Path, rng: random.Random) -> Day:
    vault = Client(server.address, {"X-Vault-Token": server.root_token})
    vault.call("POST", "/v1/sys/mounts/short", {"type": "kv", "options": {"version": "2"}})
    mend = lambda: vault.call("POST", "/v1/short/config", {"delete_version_after": "5m"})[0] == 204  # noqa: E731
    eventually(mend, "the engine is upgraded")
    config = folder / "config.toml"
    text = CONFIG.format(openrouter=sandbox.openrouter_url, vault=server.address, folder=folder)
    for number in range(TARGETS):
        mount = "short" if number < SHORT_LIVED else "secret"
        text += f'[[target]]\nname = "t{number}"\nsecret = "{mount}/apps/t{number}"\n'
    config.write_text(text, encoding="utf-8")
    environment = {
        **os.environ,
        "ROTATOR_CONFIG": str(config),
        "DAY_KEY": sandbox.management_key,
        "DAY_TOKEN": server.root_token,
    }
    day = Day(sandbox, vault, folder, environment, rng)
    first = day.rotator("run", "--once")
    assert first.returncode == 0, first.stdout + first.stderr
    for name in ("t5", "t50", "t150"):
        day.leaked[name] = day.value(name) or ""
        day.rotator("rotate", name, "--compromised")
    return day


def _live(day: Day, seconds: float) -> None:
    ends, calm = time.monotonic() + seconds, LONGEST + 10
    next_trouble = time.monotonic() + 30
    while (now := time.monotonic()) < ends:
        if now >= next_trouble and now < ends - calm:
            day.trouble()
            next_trouble = time.monotonic() + BETWEEN
        day.look()
        time.sleep(2)
    day.wrong += [f"{name} has no working key in the end" for name in day.refused]
    last = day.rotator("check")
    if last.returncode != 0:
        day.wrong.append(f"check is not content in the end: {json.dumps(last.stdout[-600:])}")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
