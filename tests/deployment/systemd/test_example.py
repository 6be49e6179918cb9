"""The systemd example: a service gets its key from systemd, and restarts when the key changes."""

import re
import shutil
import tomllib
from hashlib import sha256
from pathlib import Path
from urllib.parse import urlsplit

from tests.deployment.systemd.machine import Machine
from tests.support.docs.examples import SERVICE, let_in, rotate_under, rotating, with_ours
from tests.support.paths import ROOT
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer

SAMPLE = re.compile(r"^```toml\n(.*?)^```$", re.DOTALL | re.MULTILINE)


def test_a_service_that_a_timer_restarts_never_fails(
    tmp_path: Path, real_vault: VaultServer, vault_binary: Path
) -> None:
    for name in ("systemd-nspawn", "nsenter"):
        find_program(name)
    sbin, home = tmp_path / "sbin", tmp_path / "home"
    sbin.mkdir()
    home.mkdir()
    with rotating(home, real_vault) as stand:
        changes = {"apps/billing": "apps/billing-api"}
        (sbin / "billing-key").write_text(with_ours("systemd/billing-key", changes))
        (sbin / "billing-key").chmod(0o755)
        shutil.copy(vault_binary, sbin / "vault")
        with Machine(tmp_path, {}, {sbin: "/usr/local/sbin"}, {}) as machine:
            machine.run("mkdir", "-p", "/opt/billing/bin", "/etc/billing")
            host = urlsplit(stand.sandbox.openrouter_url).netloc
            serve = f"#!/usr/bin/python3\n{SERVICE}".replace("sys.argv[1]", f'"{host}"')
            machine.write("/opt/billing/bin/serve", serve)
            machine.run("chmod", "755", "/opt/billing/bin/serve")
            let_in(real_vault, home)
            for name in ("role-id", "secret-id"):
                machine.write(f"/etc/billing/{name}", (home / name).read_text())
            for name, replacements in {
                "billing.service": {},
                "billing-key.service": {"https://vault.example.com:8200": real_vault.address},
                "billing-key.timer": {"5min": "1s", "10s": "1ms"},
                "billing-key.path": {},
            }.items():
                text = with_ours(f"systemd/{name}", replacements)
                machine.write(f"/etc/systemd/system/{name}", text)
            machine.systemctl("daemon-reload")
            machine.systemctl("start", "billing-key.timer", "billing.service")
            rotate_under(stand, lambda: machine.journal("billing.service", 10_000))

            # Repeat without the timer, and run the hook's command as rotator's service would.
            machine.systemctl("stop", "billing-key.timer")
            machine.run("mkdir", "-p", "/var/lib/private/rotator")
            machine.run("ln", "-s", "private/rotator", "/var/lib/rotator")
            machine.systemctl("start", "billing-key.path")
            page = (ROOT / "docs/vault.md").read_text(encoding="utf-8")
            (sample,) = (sample for sample in SAMPLE.findall(page) if '"touch"' in sample)
            (hook,) = tomllib.loads(sample)["hook"]
            rotate_under(
                stand,
                lambda: machine.journal("billing.service", 10_000),
                lambda: machine.run(*hook["call"]),
            )


def test_vault_agent_s_unit_has_written_the_key_when_it_has_started(
    tmp_path: Path, real_vault: VaultServer, vault_binary: Path
) -> None:
    sbin, home = tmp_path / "sbin", tmp_path / "home"
    sbin.mkdir()
    home.mkdir()
    shutil.copy(vault_binary, sbin / "vault")
    changes = {"https://vault.example.com:8200": real_vault.address, "/billing\\": "/billing-api\\"}
    with (
        rotating(home, real_vault) as stand,
        Machine(tmp_path, {}, {sbin: "/usr/local/sbin"}, {}) as machine,
    ):
        let_in(real_vault, home)
        machine.run("sh", "-c", "echo 'u billing -' | systemd-sysusers -; mkdir /etc/billing")
        for name in ("role-id", "secret-id"):
            machine.write(f"/etc/billing/{name}", (home / name).read_text())
        machine.write("/etc/billing/vault-agent.hcl", with_ours("vault-agent-file.hcl", changes))
        unit = "billing-agent.service"
        machine.write(f"/etc/systemd/system/{unit}", with_ours(f"systemd/{unit}", {}))
        machine.systemctl("enable", "--now", unit)
        read = ("setpriv", "--reuid=billing", "cat", "/run/billing/openrouter.env")
        key = machine.run(*read).stdout.strip().removeprefix("OPENROUTER_API_KEY=")
        assert stand.sandbox.account.works(sha256(key.encode()).hexdigest())
        machine.systemctl("stop", unit)
        assert key in machine.run(*read).stdout
