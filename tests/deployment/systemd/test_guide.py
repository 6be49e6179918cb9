"""The systemd guide: every command runs, in order, and does what the guide says."""

from __future__ import annotations

from hashlib import sha256

from tests.deployment.guides import blocks, suggested_command
from tests.deployment.systemd.conftest import GUIDE, SystemdHost
from tests.support.stand import eventually

INSTALLED = (
    "/opt/rotator",
    "/etc/credstore.encrypted",
    "/etc/systemd/system/rotator.service",
    "/etc/systemd/system/rotator-rotate@.service",
    "/etc/logrotate.d/rotator",
    "/usr/local/sbin/rotator",
)


def wrote(host: SystemdHost, text: str) -> str:
    """Return what the block with a text in it has written."""
    return next(written for block, written in host.outputs.items() if text in block)


def test_following_the_guide_installs_a_service_that_rotates_and_then_removes_it(
    installed: SystemdHost,
) -> None:
    host, machine = installed, installed.machine
    assert "rotator, version" in wrote(host, "rotator --version")
    assert "billing-api" in wrote(host, "rotator plan")
    assert "active (running)" in wrote(host, "systemctl status --no-pager")
    first = host.wait_for_key("billing")
    assert host.sandbox.account.works(first) is not None, "the key of the first hour"
    machine.run("tar", "-cPf", "/opt/kept.tar", "/etc/rotator", *INSTALLED)
    host.follow(host.remaining_blocks, until="rotator status")
    second = host.wait_for_key("billing", other_than=first)
    assert host.sandbox.account.works(second) is not None
    assert "billing-api" in wrote(host, "rotator status")
    known = machine.run("rotator", "status", "--json").stdout
    assert sha256(first.encode()).hexdigest() in known, "the first hour's key is not forgotten"
    host.follow(host.remaining_blocks, until="systemctl reload")
    host.follow(host.remaining_blocks, until="systemctl restart")
    assert machine.property("ActiveState") == "active"
    host.follow(host.remaining_blocks, until="systemctl disable")
    (look,) = blocks("operations.md", "Remove rotator")
    machine.run_block("rotator vault-policy | vault policy write rotator -")
    allow = suggested_command(machine.run("bash", "-c", look, check=False).stdout)
    assert "billing-api" in machine.run_block(f"{allow}\n{look}")
    rest = machine.run_block("rotator uninstall --yes").partition("To remove the rest, run:\n")[2]
    assert "vault delete auth/approle/role/rotator\n" in rest
    machine.run_block("\n".join(each for each in rest.splitlines() if "vault " not in each))
    assert machine.run("ls", "-d", *INSTALLED, check=False).stdout.count("No such file") == 5
    assert machine.property("LoadState") == "not-found"
    assert host.value("billing") is not None
    assert next(host.remaining_blocks, None) is None
    assert set(host.outputs) == set(blocks(GUIDE)), "no command was left out"
    machine.run("tar", "-xPf", "/opt/kept.tar")  # for other tests
    host.allow_everything()
    machine.systemctl("daemon-reload")
    eventually(lambda: machine.property("LoadState") == "loaded", "it is there again")
