"""An outdated customer list is written again, by a form, Terraform or `vault kv rollback`."""

import os
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support.programs import find_program
from tests.support.scenarios.customers import GROUP, PLANS
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import CALM, Stand

INITIAL_CUSTOMERS = ("acme", "beta", "gamma", "other")


def disabled_customers(stand: Stand) -> set[str]:
    """Return the customers whose keys are disabled."""
    return {key["name"].split("/")[-2] for key in stand.issued().values() if key["disabled"]}


def limit(stand: Stand, name: str) -> float:
    (issued_key,) = (key for key in stand.issued().values() if f"/{name}/" in key["name"])
    return float(issued_key["limit"])


def customers(stand: Stand) -> dict[str, Any]:
    document: dict[str, Any] = stand.sandbox.vault.read("customers")["data"]
    return document


@pytest.fixture
def stale_list(stand: Stand) -> dict[str, Any]:
    """Return a copy of the customer list that was read before four later changes."""
    stand.write([], policy=CALM, more=GROUP + PLANS)
    assert stand.call("customer", "add", *INITIAL_CUSTOMERS, "--plan", "pro").exit_code == 0
    read = customers(stand)
    for words in (
        ["suspend", "acme"],
        ["end", "beta"],
        ["set", "gamma", "--plan", "free"],
        ["add", "delta", "epsilon"],
    ):
        assert stand.call("customer", *words).exit_code == 0
    assert (disabled_customers(stand), limit(stand, "gamma")) == ({"acme", "beta"}, 5)
    return read


@pytest.mark.slow
def test_a_stale_form_changes_only_the_customer_that_it_edits(
    stand: Stand, stale_list: dict[str, Any]
) -> None:
    before = customers(stand)
    stand.sandbox.vault.write(
        "customers", {**stale_list, "other": {"state": "active", "plan": "free"}}
    )
    result = stand.call("run", "--once")
    assert (disabled_customers(stand), limit(stand, "gamma")) == ({"acme", "beta"}, 5)
    assert limit(stand, "other") == 5
    assert customers(stand) == {**before, "other": {"state": "active", "plan": "free"}}
    output = " ".join(result.output.split())
    assert "an outdated copy" in output
    assert "for acme, beta, gamma, delta, epsilon:" in output
    assert "an outdated copy" in " ".join(stand.call("status").output.split())
    (note,) = (check for check in stand.document("check")["checks"] if check["warning"])
    assert note["detail"].partition(" of ")[2].startswith("secret/customers is an outdated copy")
    assert "`" not in note["detail"]
    assert note["hint"].startswith("`vault kv rollback ")


def test_customers_who_pay_between_two_runs_are_active_again(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP)
    stand.call("customer", "add", *INITIAL_CUSTOMERS)
    for name in ("acme", "gamma"):
        stand.call("customer", "suspend", name)
    for name in ("gamma", "acme"):
        stand.sandbox.vault.write("customers", {**customers(stand), name: {"state": "active"}})
    result = stand.call("run", "--once")
    assert (result.exit_code, disabled_customers(stand)) == (0, set())
    assert "outdated copy" not in result.output


@pytest.mark.slow
def test_the_same_stale_list_is_accepted_the_second_time(
    stand: Stand, stale_list: dict[str, Any]
) -> None:
    stand.sandbox.vault.write("customers", stale_list)
    stand.call("run", "--once")
    assert disabled_customers(stand) == {"acme", "beta"}
    stand.sandbox.vault.write("customers", stale_list)
    stand.call("run", "--once")
    assert (disabled_customers(stand), limit(stand, "gamma")) == (set(), 50)
    assert "outdated copy" not in stand.call("status").output


@pytest.mark.slow
def test_the_suggested_command_restores_the_stale_list(
    stand: Stand, real_vault: VaultServer, tmp_path: Path
) -> None:
    location, group = (
        f"secret/{tmp_path.name}",
        GROUP.replace("secret/", f"secret/{tmp_path.name}/"),
    )
    stand.environment["STAND_VAULT_TOKEN"] = real_vault.root_token
    text = stand.write([], policy=CALM, more=group, vault=real_vault.address).read_text()
    stand.path.write_text(text.replace("secret/rotator", f"{location}/rotator"))

    def vault(command: str) -> str:
        program, *words = command.split()
        assert program == "vault"
        login = {"VAULT_ADDR": real_vault.address, "VAULT_TOKEN": real_vault.root_token}
        run = [str(find_program("vault")), *words]
        return subprocess.run(
            run, env={**os.environ, **login}, capture_output=True, text=True, check=True
        ).stdout

    assert stand.call("customer", "add", *INITIAL_CUSTOMERS).exit_code == 0
    stale_list = tmp_path / "form.json"
    stale_list.write_text(vault(f"vault kv get -format=json -field=data {location}/customers"))
    for words in (["suspend", "acme"], ["end", "beta"]):
        stand.call("customer", *words)
    vault(f"vault kv put {location}/customers @{stale_list}")
    output = stand.call("run", "--once").output
    assert disabled_customers(stand) == {"acme", "beta"}
    (command,) = re.findall("`(vault kv rollback .*)`", output)
    vault(command)
    stand.call("run", "--once")
    assert not disabled_customers(stand)


@pytest.mark.parametrize("copied", [{"plan": "free"}, {"plan": "credit", "limit": 40}])
def test_the_repair_keeps_credit_that_was_bought_before_a_temporary_plan(stand, copied):
    stand.write([], policy=CALM, more=GROUP + PLANS + "[group.plan.credit]\nprepaid = true\n")
    outdated = {"acme": copied, "beta": {"state": "active"}}
    stand.sandbox.vault.write("customers", outdated)
    for command in (
        "run --once",
        "customer set acme --plan credit --limit 100",
        "customer set acme --plan pro --until 2099-01-01",
        "customer suspend beta",
    ):
        assert stand.call(*command.split()).exit_code == 0
    stand.sandbox.vault.write("customers", outdated)
    assert "outdated copy" in " ".join(stand.call("run", "--once").output.split())
    assert stand.call("customer", "set", "acme", "--plan", "credit").exit_code == 0
    assert limit(stand, "acme") == 100
