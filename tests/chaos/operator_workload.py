"""``python -m tests.chaos.operator_workload MINUTES SEED``: out-of-band changes and a daemon.

The daemon runs with its default settings. Simulated operators delete secrets, paste keys, and write
old values back, as a deployment pipeline would. Some secrets are in an engine that deletes each
version after five minutes, and OpenRouter's clock is two hours behind. After each change, every
application must have a working key again within two minutes. Until then, `status` and `check` must
name the affected target.
"""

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

from rotator.sandbox.server import Sandbox
from tests.support.paths import EXECUTABLE
from tests.support.processes.harness import FIELD, JsonClient, RotatorProcess, eventually
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer

TARGETS = 300
SHORT_LIVED = 20
"""How many targets are in the engine that deletes each version after five minutes."""

MAX_OUTAGE_SECONDS = 120.0
CHANGE_INTERVAL = 15.0
"""Seconds between two out-of-band changes."""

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
class Workload:
    """The services, and the record of one run.

    Attributes:
        leaked: by target, a key that was rotated as compromised.
        rejected_since: by target, since when its application has had no working key.
        outages: how long each application was without a working key, in seconds.
        changes: how often each kind of change was made.
        problems: the invariant violations.
    """

    sandbox: Sandbox
    vault: JsonClient
    folder: Path
    environment: dict[str, str]
    rng: random.Random
    leaked: dict[str, str] = field(default_factory=dict)
    rejected_since: dict[str, float] = field(default_factory=dict)
    outages: list[float] = field(default_factory=list)
    changes: Counter[str] = field(default_factory=Counter)
    problems: list[str] = field(default_factory=list)

    def path(self, name: str) -> str:
        return f"{'short' if int(name[1:]) < SHORT_LIVED else 'secret'}/data/apps/{name}"

    def value(self, name: str) -> str | None:
        """Return the key that a target's application would read."""
        _, body = self.vault.call("GET", f"/v1/{self.path(name)}")
        data = ((body or {}).get("data") or {}).get("data") or {}
        value = data.get(FIELD)
        return value if isinstance(value, str) else None

    def put(self, name: str, value: str) -> None:
        self.vault.call("POST", f"/v1/{self.path(name)}", {"data": {FIELD: value}})

    def rotator(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [str(EXECUTABLE), *arguments]
        return subprocess.run(
            command, env=self.environment, capture_output=True, text=True, check=False, timeout=300
        )

    def poll_keys(self) -> None:
        """Check every application's key, and record which do not work and for how long."""
        for number in range(TARGETS):
            name, value = f"t{number}", self.value(f"t{number}")
            works = value is not None and self.sandbox.account.works(
                hashlib.sha256(value.encode()).hexdigest()
            )
            now = time.monotonic()
            if works and name in self.rejected_since:
                self.outages.append(now - self.rejected_since.pop(name))
            elif not works:
                lasted = now - self.rejected_since.setdefault(name, now)
                if lasted > MAX_OUTAGE_SECONDS:
                    self.problems.append(f"{name} has had no working key for {lasted:.0f} s")

    def make_change(self) -> None:
        """Make one random out-of-band change."""
        name = f"t{self.rng.randrange(TARGETS)}"
        kind = self.rng.choice(("delete", "old value", "leaked value", "new key", "gone", "empty"))
        self.changes[kind] += 1
        if kind == "delete":
            self.vault.call("DELETE", f"/v1/{self.path(name)}")
        elif kind == "empty":
            self.vault.call("POST", f"/v1/{self.path(name)}", {"data": {"OTHER": "stays"}})
        elif kind == "old value":
            before = self.value(name)
            self.rotator("rotate", name)
            self.put(name, before or "")
        elif kind == "leaked value":
            # The same key is written repeatedly, as a pipeline would do.
            name = self.rng.choice(sorted(self.leaked))
            self.put(name, self.leaked[name])
        elif kind == "new key":
            bearer = f"Bearer {self.sandbox.management_key}"
            created: Any = self.sandbox.account.create_key(bearer, {"name": "by hand"})
            self.put(name, created["key"])
        else:
            value = self.value(name) or ""
            self.sandbox.account.set_deleted(hashlib.sha256(value.encode()).hexdigest())
        self.poll_keys()
        if self.rejected_since:
            self.check_reports()

    def check_reports(self) -> None:
        """Check that `status` and `check` name each target whose key still fails afterwards."""
        before = set(self.rejected_since)
        results = {command: self.rotator(command) for command in ("status", "check")}
        self.poll_keys()
        lasting = before & set(self.rejected_since)
        for command, result in results.items():
            for name in lasting:
                # `status` reads no values, so it only reports that the secret has a new version.
                named = re.search(rf"\b{name}[,:]", result.stdout)  # one sentence may name several
                if named is None or (command == "check" and result.returncode != 3):
                    text = result.stdout[-400:]
                    self.problems.append(
                        f"{command} does not mention {name}: {result.returncode} {text}"
                    )


def main(arguments: list[str]) -> int:
    """Do one run, print its statistics and problems, and return 0 if there are no problems."""
    minutes = float(arguments[0]) if arguments else 60.0
    seed = int(arguments[1]) if len(arguments) > 1 else random.randrange(1_000_000)
    binary = find_program("vault")
    folder = Path(tempfile.mkdtemp(prefix="rotator-day-"))
    behind = lambda: datetime.now(UTC) - timedelta(hours=2)  # noqa: E731
    server = VaultServer(binary)
    server.start()
    try:
        with Sandbox(with_vault=False, now=behind) as sandbox:
            workload = _set_up(sandbox, server, folder, random.Random(seed))
            daemon = RotatorProcess(
                ["run"],
                workload.environment,
                folder / "d",
                fork=False,
            )
            try:
                _run(workload, minutes * 60)
            finally:
                workload.problems += [] if daemon.alive() else ["the daemon exited"]
                daemon.stop()
    finally:
        server.close()
    longest = max(workload.outages, default=0.0)
    print(f"seed {seed}, {minutes:g} minutes, {TARGETS} targets: {dict(workload.changes)}")
    print(f"{len(workload.outages)} times applications were rejected, for {longest:.0f} s at most")
    for problem in dict.fromkeys(workload.problems):
        print(f"FAILED: {problem}")
    return 1 if workload.problems else 0


def _set_up(sandbox: Sandbox, server: VaultServer, folder: Path, rng: random.Random) -> Workload:
    vault = JsonClient(server.address, {"X-Vault-Token": server.root_token})
    vault.call("POST", "/v1/sys/mounts/short", {"type": "kv", "options": {"version": "2"}})

    def configure_engine() -> bool:
        return vault.call("POST", "/v1/short/config", {"delete_version_after": "5m"})[0] == 204

    eventually(configure_engine, "the engine is upgraded")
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
    workload = Workload(sandbox, vault, folder, environment, rng)
    first = workload.rotator("run", "--once")
    assert first.returncode == 0, first.stdout + first.stderr
    for name in ("t5", "t50", "t150"):
        workload.leaked[name] = workload.value(name) or ""
        workload.rotator("rotate", name, "--compromised")
    return workload


def _run(workload: Workload, seconds: float) -> None:
    end, recovery_time = time.monotonic() + seconds, MAX_OUTAGE_SECONDS + 10
    next_change = time.monotonic() + 30
    while (now := time.monotonic()) < end:
        if now >= next_change and now < end - recovery_time:
            workload.make_change()
            next_change = time.monotonic() + CHANGE_INTERVAL
        workload.poll_keys()
        time.sleep(2)
    workload.problems += [
        f"{name} has no working key at the end" for name in workload.rejected_since
    ]
    result = workload.rotator("check")
    if result.returncode != 0:
        workload.problems.append(f"check fails at the end: {json.dumps(result.stdout[-600:])}")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
