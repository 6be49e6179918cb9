"""The installation guide: each command in it was given, in its order, and did what it says."""

from __future__ import annotations

from hashlib import sha256

from tests.deployment.guides import advice, blocks
from tests.deployment.systemd.conftest import GUIDE, Home
from tests.support.stand import eventually

INSTALLED = (
    "/opt/rotator",
    "/etc/credstore.encrypted",
    "/etc/systemd/system/rotator.service",
    "/etc/systemd/system/rotator-rotate@.service",
    "/etc/logrotate.d/rotator",
    "/usr/local/sbin/rotator",
)


def wrote(home: Home, text: str) -> str:
    """Return what the block with a text in it has written."""
    return next(written for block, written in home.written.items() if text in block)


def test_following_the_guide_leads_to_a_service_that_rotates_and_ends_with_none(
    installed: Home,
) -> None:
    home, machine = installed, installed.machine
    assert "rotator, version" in wrote(home, "rotator --version")
    assert "billing-api" in wrote(home, "rotator plan")
    assert "active (running)" in wrote(home, "systemctl status --no-pager")
    first = home.is_served("billing")
    assert home.sandbox.account.works(first) is not None, "the key of the first hour"
    machine.run("tar", "-cPf", "/opt/kept.tar", "/etc/rotator", *INSTALLED)
    home.follow(home.guide_goes_on, until="rotator status")
    second = home.is_served("billing", other_than=first)
    assert home.sandbox.account.works(second) is not None
    assert "billing-api" in wrote(home, "rotator status")
    known = machine.run("rotator", "status", "--json").stdout
    assert sha256(first.encode()).hexdigest() in known, "the first hour's key is not forgotten"
    home.follow(home.guide_goes_on, until="systemctl reload")
    home.follow(home.guide_goes_on, until="systemctl restart")
    assert machine.property("ActiveState") == "active"
    home.follow(home.guide_goes_on, until="systemctl disable")
    (look,) = blocks("operations.md", "Remove rotator")
    machine.do("rotator vault-policy | vault policy write rotator -")
    allow = advice(machine.run("bash", "-c", look, check=False).stdout)
    assert "billing-api" in machine.do(f"{allow}\n{look}")
    rest = machine.do("rotator uninstall --yes").partition("To remove the rest, run:\n")[2]
    assert "vault delete auth/approle/role/rotator\n" in rest
    machine.do("\n".join(each for each in rest.splitlines() if "vault " not in each))
    assert machine.run("ls", "-d", *INSTALLED, check=False).stdout.count("No such file") == 5
    assert machine.property("LoadState") == "not-found"
    assert home.value("billing") is not None
    assert next(home.guide_goes_on, None) is None
    assert set(home.written) == set(blocks(GUIDE)), "no command was left out"
    machine.run("tar", "-xPf", "/opt/kept.tar")  # for other tests
    home.allow_everything()
    machine.systemctl("daemon-reload")
    eventually(lambda: machine.property("LoadState") == "loaded", "it is there again")
