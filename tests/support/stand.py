"""Test harness for the command line: a sandbox, a configuration file, and ways to run commands."""

import hashlib
import json
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from click.testing import Result

from rotator.config import Config, load
from rotator.sandbox.server import Sandbox
from tests.support.clock import ShiftedClock
from tests.support.command_line import run_cli
from tests.support.forkserver import ForkedCommand, Process, can_fork
from tests.support.json_lines import parse_complete_lines
from tests.support.paths import EXECUTABLE
from tests.support.tiers import FULL

FIELD = "OPENROUTER_API_KEY"
ORGANIZATION_ID = "org_sandbox"

_ENTRY_POINT = "from rotator.cli import main; main()"

CONFIG_TEMPLATE = """\
instance = "test"

[openrouter]
base_url = "{openrouter}"
management_key = {management_key}
writes_per_minute = 6000
timeout = "{timeout}"

[vault]
address = "{vault}"
auth = {{ method = "token", token = {{ env = "STAND_VAULT_TOKEN" }} }}
state = "secret/rotator"
timeout = "{timeout}"

[daemon]
heartbeat = "100ms"
claim_timeout = "{claim_timeout}"
adopt_over = "0s"
shutdown_grace = "{shutdown_grace}"
{daemon}

[audit]
path = "{audit}"

[policy.standard]
min_age = "10ms"
{policy}
"""

TARGET_TEMPLATE = """
[[target]]
name = "{name}"
secret = "secret/apps/{name}"
field = "OPENROUTER_API_KEY"
"""

CALM = 'every = "30d"\ngrace = "1d"'
"""A policy under which no rotation is due during a test: targets only get their first key."""

DUE = 'every = "20ms"\ngrace = "1d"'
"""A policy under which every key is due within a second (Vault's clock has whole seconds)."""

QUICK = """\
every = "30d"
grace = "10ms"
drain = { quiet_for = "10ms", deadline = "1d", then = "keep", evidence = "usage" }
quarantine = "10ms"
"""
"""A policy under which an old key is retired as soon as two lookups show that it is idle."""

BLOCKING = """\
every = "30d"
grace = "10ms"
drain = { quiet_for = "10ms", deadline = "10ms", then = "keep" }
"""
"""A policy under which an old key reaches its drain deadline almost immediately, and is blocked."""


class Stand:
    """A sandbox and a configuration file, with methods to run commands and inspect results."""

    def __init__(self, folder: Path, sandbox: Sandbox, times: ShiftedClock) -> None:
        self.folder = folder
        self.sandbox = sandbox
        self.times = times
        self.path = folder / "rotator.toml"
        self.audit = folder / "audit.jsonl"
        self.environment = {
            "STAND_MANAGEMENT_KEY": sandbox.management_key,
            "STAND_VAULT_TOKEN": sandbox.vault_token,
        }
        self.fork = not FULL
        """Whether to start processes from the fork server instead of the installed executable."""
        self._processes: list[Process] = []
        self.write()

    def write(
        self,
        names: Sequence[str] = ("billing-api",),
        policy: str = CALM,
        *,
        daemon: str = 'resync = "1h"',
        management_key: str = '{ env = "STAND_MANAGEMENT_KEY" }',
        timeout: str = "30s",
        claim_timeout: str = "2m",
        shutdown_grace: str = "20s",
        openrouter: str | None = None,
        vault: str | None = None,
        audit: str | None = None,
        more: str = "",
    ) -> Path:
        """Write the configuration file, with one target for each name.

        `policy` and `daemon` are lines for those tables. `more` is TOML that precedes the targets.
        """
        head = CONFIG_TEMPLATE.format(
            openrouter=openrouter or self.sandbox.openrouter_url,
            vault=vault or self.sandbox.vault_url,
            management_key=management_key,
            timeout=timeout,
            claim_timeout=claim_timeout,
            shutdown_grace=shutdown_grace,
            daemon=daemon,
            audit=audit or self.audit,
            policy=policy,
        )
        self.path.write_text(
            head + more + "".join(TARGET_TEMPLATE.format(name=name) for name in names)
        )
        return self.path

    def install(self) -> None:
        """Write the installation record, as if rotator had run before.

        A new installation would first list the keys at OpenRouter to find out who owns them.
        """
        document = {"id": "0123456789abcdef", "schema": 1, "instance": "test"}
        self.sandbox.vault.write("rotator/installation", document)

    def config(self) -> Config:
        """Read the configuration file."""
        return load(self.path)

    # --- the command line ------------------------------------------------------------------------

    def call(self, *arguments: str, stdin: str | None = None, **environment: str) -> Result:
        """Run a command in this process."""
        return run_cli(
            "--config", self.path, *arguments, stdin=stdin, env={**self.environment, **environment}
        )

    def document(self, *arguments: str, code: int = 0) -> Any:
        """Run a command in this process and return the JSON document that it printed."""
        result = self.call(*arguments, "--json")
        assert result.exit_code == code, result.output
        return json.loads(result.stdout.splitlines()[-1])

    def least_token(self, *, sees_others: bool = False) -> str:
        """Return a Vault token with the least-privilege policy that `vault-policy` prints.

        Without `sees_others`, it lacks the rules for all ledgers, which only a shared state needs.
        """
        policy = self.call("vault-policy").stdout
        policy = policy if sees_others else re.sub(r'.*/targets/\*".*', "", policy)
        rules = re.findall(r'^path "(.+)" \{ capabilities = \[(.+)\] \}$', policy, re.MULTILINE)
        allowed = {path: set(re.findall(r"\w+", capabilities)) for path, capabilities in rules}
        self.sandbox.vault.add_policy("least", allowed)
        return self.sandbox.vault.add_token(("least",))

    def start(
        self, *arguments: str, prelude: str = "", python: str | None = None, **environment: str
    ) -> Process:
        """Start a command in a new process.

        `prelude` is code that runs before the entry point, for example to inject a fault. `python`
        is code that replaces the entry point, and always gets a new interpreter.
        """
        argv = ["--config", str(self.path), *arguments]
        environment = {"PATH": os.environ["PATH"], **self.environment, **environment}
        offset = ShiftedClock.offset
        # Only a forked command can be given the clock of `fixed_date`.
        if (self.fork or offset) and python is None and can_fork(environment):
            process = ForkedCommand(argv, environment, self.folder, prelude=prelude)
        else:
            assert not offset, "a new interpreter would not have the date of `fixed_date`"
            if prelude:
                python = f"{prelude}\n{python or _ENTRY_POINT}"
            entry = [EXECUTABLE] if python is None else [sys.executable, "-c", python]
            process = subprocess.Popen(
                [*entry, *argv],
                env=environment,
                cwd=self.folder,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
        self._processes.append(process)
        return process

    def close(self) -> None:
        """Kill the processes that a failed test left running, and close all pipes."""
        for process in self._processes:
            if process.poll() is None:
                process.kill()
                process.wait()
            for pipe in (process.stdin, process.stdout, process.stderr):
                if pipe is not None:
                    pipe.close()

    def run(
        self, *arguments: str, given: str | None = None, **environment: str
    ) -> subprocess.CompletedProcess[str]:
        """Run a command in a new process with `given` as standard input, and wait for it."""
        process = self.start(*arguments, **environment)
        out, err = process.communicate(given, timeout=240)
        return subprocess.CompletedProcess(arguments, process.returncode, out, err)

    # --- state of the services -------------------------------------------------------------------

    def value(self, name: str = "billing-api") -> str:
        """Return the plaintext key in a target's secret."""
        plaintext: str = self.sandbox.vault.read(f"apps/{name}")["data"][FIELD]
        return plaintext

    def served(self, name: str = "billing-api") -> str:
        """Return the hash of the key that a target serves."""
        return hashlib.sha256(self.value(name).encode()).hexdigest()

    def make_key(self, name: str = "made by hand") -> str:
        """Create a key outside rotator, as an operator would, and return its plaintext."""
        bearer = f"Bearer {self.sandbox.management_key}"
        plaintext: str = self.sandbox.account.create_key(bearer, {"name": name})["key"]
        return plaintext

    def put(self, value: str, name: str = "billing-api") -> None:
        """Overwrite a target's secret outside rotator, so that its field contains `value`."""
        self.sandbox.vault.write(f"apps/{name}", {FIELD: value})

    def issued(self) -> dict[str, dict[str, Any]]:
        """Return all keys by hash, including deleted keys but excluding management keys."""
        return {
            key["hash"]: key for key in self.sandbox.account.all_keys() if not key["management"]
        }

    def events(self) -> list[dict[str, Any]]:
        """Return the events in the audit trail, which a daemon may be appending to."""
        if not self.audit.exists():
            return []
        return parse_complete_lines(self.audit.read_bytes())

    def state(self) -> str:
        """Return all secrets and keys as text, so that a test can check that nothing changed."""
        secrets = {
            path: {number: version.data for number, version in versions.items()}
            for path, versions in self.sandbox.vault.secrets.items()
        }
        return json.dumps([secrets, self.issued()], sort_keys=True, default=str)


def eventually(check: Callable[[], Any], what: str, seconds: float = 120.0) -> Any:
    """Poll until `check` returns a true value, and return that value.

    Raises:
        AssertionError: `seconds` have passed. The message names the condition `what`.
    """
    deadline, pause = time.monotonic() + seconds, threading.Event()
    while True:
        started = time.monotonic()
        if result := check():
            return result
        now = time.monotonic()
        assert now < deadline, f"timed out after {seconds:.0f} s waiting for: {what}"
        # A check that runs whole commands must leave most of the processor to other tests.
        pause.wait(min(max(3 * (now - started), 0.01), 0.5))
