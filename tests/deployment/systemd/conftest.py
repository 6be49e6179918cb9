"""One systemd machine for all tests in this directory, set up by following the guide."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import hvac
import pytest

from rotator.core.formatting import format_target_count
from rotator.sandbox.server import Sandbox
from tests.deployment.systemd.machine import SOURCE, Machine, copy_source
from tests.support.docs.guides import blocks, run_quickstart
from tests.support.json_lines import parse_complete_lines
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import CALM, FIELD, eventually

GUIDE = "install-systemd.md"

CONFIG = """\
instance = "prod"

[openrouter]
base_url = "{openrouter}"
management_key = {{ credential = "rotator.management-key" }}
writes_per_minute = 6000
timeout = "5s"

[vault]
address = "{vault}"
auth = {{ method = "approle", role_id = {{ credential = "rotator.vault-role-id" }}, secret_id = {{ credential = "rotator.vault-secret-id" }} }}
state = "rotator/prod"
timeout = "5s"

[daemon]
heartbeat = "100ms"
claim_timeout = "20s"
adopt_over = "0s"
shutdown_grace = "{shutdown_grace}"
watch = "{watch}"

[audit]
path = "/var/log/rotator/audit.jsonl"

[policy.standard]
min_age = "10ms"
{policy}
"""

TARGET = """
[[target]]
name = "{name}"
secret = "secret/apps/{name}"
field = "OPENROUTER_API_KEY"
"""

BROAD_POLICY = """\
path "rotator/*" { capabilities = ["create", "read", "update", "list"] }
path "secret/*" { capabilities = ["create", "read", "update", "list"] }
path "sys/internal/ui/mounts/*" { capabilities = ["read"] }
"""


def vault_blocks() -> list[str]:
    """Return the blocks of the guide that a reader who uses Vault runs."""
    skipped = blocks(GUIDE, "Move the embedded store")
    return [block for block in blocks(GUIDE) if block not in skipped]


class SystemdHost:
    """The machine and the services that it uses, with helpers for the tests."""

    def __init__(self, machine: Machine, sandbox: Sandbox, vault: VaultServer) -> None:
        self.machine = machine
        self.sandbox = sandbox
        self.vault = vault
        self.outputs: dict[str, str] = {}
        self._client = hvac.Client(url=vault.address, token=vault.root_token)
        self._names = iter(range(10_000))

    # --- the guide -----------------------------------------------------------------------------

    def follow(self, guide_blocks: Iterator[str], until: str) -> None:
        """Run the guide's blocks up to and including the first that contains `until`."""
        for block in guide_blocks:
            self.outputs[block] = self.machine.run_block(block)
            if until in block:
                return
        raise AssertionError(f"the guide has no {until!r} where it is expected")

    def follow_guide(self) -> None:
        """Follow the guide until the service is started."""
        guide_blocks = iter(vault_blocks())
        self.follow(guide_blocks, until="systemctl enable")
        self.remaining_blocks = guide_blocks

    def allow_everything(self) -> None:
        """Widen the Vault policy, so that the service can manage more targets than the guide's."""
        self.machine.run_block(f"vault policy write rotator - <<'END'\n{BROAD_POLICY}END")

    # --- the service ---------------------------------------------------------------------------

    def names(self, count: int = 1) -> list[str]:
        """Return target names that no other test uses."""
        return [f"t{next(self._names)}" for _ in range(count)]

    def configure(
        self,
        names: list[str],
        policy: str = CALM,
        *,
        vault: str | None = None,
        shutdown_grace: str = "20s",
        watch: str = "1m",
    ) -> str:
        """Write the configuration file, and return its text."""
        text = CONFIG.format(
            openrouter=self.sandbox.openrouter_url,
            vault=vault or self.vault.address,
            policy=policy,
            shutdown_grace=shutdown_grace,
            watch=watch,
        ) + "".join(TARGET.format(name=name) for name in names)
        self.machine.write("/etc/rotator/config.toml", text)
        return text

    def start(self, names: list[str], policy: str = CALM, **settings: str) -> None:
        """Start the service with the named targets, and wait until each has a key."""
        self.configure(names, policy, **settings)
        self.machine.systemctl("restart", "rotator.service")
        for name in names:
            self.wait_for_key(name)
        eventually(
            lambda: self.status_line() == format_target_count(len(names)),
            "the first resync is over",
            60,
        )

    def wait_for_key(self, name: str, other_than: str | None = None) -> str:
        """Wait until a target serves a key other than `other_than`, and return the key."""
        eventually(lambda: self.value(name) not in (None, other_than), f"{name} is served", 60)
        key = self.value(name)
        assert key is not None
        return key

    def status_line(self) -> str:
        """Return the status text that the service reports to systemd."""
        return self.machine.property("StatusText")

    def main_pid(self) -> int:
        return int(self.machine.property("MainPID"))

    def value(self, name: str) -> str | None:
        """Return the key in a target's secret, or None."""
        try:
            secret = self._client.secrets.kv.v2.read_secret_version(
                path=f"apps/{name}", raise_on_deleted_version=True
            )
        except hvac.exceptions.InvalidPath:
            return None
        key: str | None = secret["data"]["data"].get(FIELD)
        return key

    def issued(self, name: str) -> list[dict[str, Any]]:
        """Return the keys that were created for a target, including deleted keys."""
        return [
            key
            for key in self.sandbox.account.all_keys()
            if not key["management"] and f"/{name}/" in key["name"]
        ]

    def events(self) -> list[dict[str, Any]]:
        """Return the events in the audit trail."""
        return parse_complete_lines(self.machine.read("/var/log/rotator/audit.jsonl").encode())


@contextmanager
def install_by_guide(folder: Path) -> Iterator[SystemdHost]:
    """Yield a new machine with its own servers, after the guide has started the service."""
    for name in ("systemd-nspawn", "nsenter"):
        find_program(name)
    binary = find_program("vault")
    sbin = folder / "sbin"
    sbin.mkdir()
    with VaultServer(binary) as vault, Sandbox(with_vault=False) as sandbox:
        environment = {"VAULT_ADDR": vault.address, "VAULT_TOKEN": vault.root_token}
        binds = {binary.parent: "/opt/tools"}
        source = copy_source(folder)
        run_quickstart(source, vault, sandbox)
        writable = {sbin: "/usr/local/sbin", source: SOURCE}
        with Machine(folder, binds, writable, environment) as machine:
            host = SystemdHost(machine, sandbox, vault)
            host.follow_guide()
            yield host


@pytest.fixture(scope="session")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SystemdHost]:
    """The machine after the guide has been followed."""
    with install_by_guide(tmp_path_factory.mktemp("machine")) as host:
        host.allow_everything()
        yield host


@pytest.fixture
def host(installed: SystemdHost) -> Iterator[SystemdHost]:
    """The machine with the service stopped. Faults and drop-ins are removed afterwards."""
    machine = installed.machine
    machine.systemctl("stop", "rotator.service", check=False)
    yield installed
    installed.sandbox.faults.clear()
    machine.drop_in("")
    machine.systemctl("stop", "rotator.service", check=False)
    machine.systemctl("reset-failed", check=False)
