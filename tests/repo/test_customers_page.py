"""The pages on customers: their configurations load, and their commands work in sequence."""

import json
import os
import re
import shlex
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from rotator.sandbox.samples import SETTINGS
from tests.support.docs import guides
from tests.support.docs.markdown import blocks
from tests.support.paths import ROOT
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import hash_of
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import CALM, FIELD, Stand


def run_commands(stand: Stand, *sections: str) -> list[str]:
    """Run the rotator commands of some sections in order, and return the output of each."""
    script = "".join(block for title in sections for block in guides.blocks("customers.md", title))
    script = script.replace("2027-", f"{datetime.now(UTC).year + 2}-")  # keep dates in the future
    outputs = []
    for line in re.findall(r"^rotator ([^>\n]*)", script, re.MULTILINE):
        words = [
            str(stand.folder / word) if word.endswith(".csv") else word
            for word in shlex.split(line, comments=True)
        ]
        result = stand.call(*words)
        assert result.exit_code == 0, (words, result.output)
        outputs.append(result.output)
    return outputs


def test_the_commands_of_the_customers_page_work(stand: Stand) -> None:
    group, policy, _ = blocks("toml")
    (second_group,) = blocks("toml", "customer-rules")
    stand.write([], policy=CALM, more=group + policy)
    assert stand.call("customer", "add", "beta", "gamma").exit_code == 0
    assert len(run_commands(stand, "Add a customer", "Manage customers")) > 8
    stand.write([], policy=CALM, more=group + second_group)
    assert stand.call("run", "--once").exit_code == 0
    assert stand.sandbox.vault.read("background-keys/acme")["data"]


@pytest.mark.slow
def test_the_commands_for_plans_work(stand: Stand) -> None:
    stand.write([], policy=CALM, more=blocks("toml")[0] + blocks("toml")[-1])
    assert len(run_commands(stand, "Add a customer", "Change a plan")) > 8
    _, newco = stand.document("customer", "list")["members"]
    assert (newco["state"], newco["plan"], newco["limit"]) == ("active", "credit", 20)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_the_top_up_leaves_exactly_the_payment_to_spend(stand: Stand, advance_clock) -> None:
    def spend(amount: float) -> str:
        key = hash_of(stand.sandbox.vault.read("customer-keys/newco")["data"][FIELD])
        stand.sandbox.account.spend(key, amount)
        return key

    stand.write([], policy=CALM, more=blocks("toml")[0] + blocks("toml")[-1])
    assert stand.call("customer", "add", "newco", "--plan", "pro").exit_code == 0
    first = spend(11.30)
    stand.call("rotate", "newco")
    for _ in range(4):
        advance_clock(timedelta(days=20))
        stand.call("run", "--once")
    assert stand.issued()[first]["deleted"]
    spend(4.20)

    run_commands(stand, "Prepaid credit", "Prepaid credit")  # The repetition must add nothing.

    (newco,) = stand.document("customer", "list")["members"]
    assert newco["can_spend"] == pytest.approx(20)


def run_vault(script: str, binary: Path, address: str, token: str) -> str:
    environment = {
        "PATH": str(binary.parent),
        "HOME": "/nonexistent",
        "VAULT_ADDR": address,
        "VAULT_TOKEN": token,
    }
    return subprocess.check_output(["/bin/sh", "-ec", script], env=environment, text=True)


@pytest.mark.slow
def test_the_removal_of_a_field_keeps_the_other_customers(
    real_vault: VaultServer, vault_binary: Path, tmp_path: Path
) -> None:
    (remove,) = guides.blocks("customers.md", "Remove ended customers")
    path = f"secret/{tmp_path.name}/customers"
    login = (vault_binary, real_vault.address, real_vault.root_token)
    kept = {"acme": {"plan": "pro"}}
    fields = json.dumps({**kept, "gamma": {"state": "ended"}})
    run_vault(f"echo '{fields}' | vault kv put {path} -", *login)
    run_vault(remove.replace("secret/customers", path), *login)
    assert json.loads(run_vault(f"vault kv get -format=json -field=data {path}", *login)) == kept


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
@pytest.mark.parametrize("way_back", ["add", "sign-up"])
def test_an_ended_customer_whose_field_is_removed_is_forgotten_and_can_return(
    stand: Stand, advance_clock, vault_binary: Path, way_back: str
) -> None:
    def list_states() -> dict[str, str]:
        assert stand.call("run", "--once").exit_code == 0
        return {row["name"]: row["state"] for row in stand.document("customer", "list")["members"]}

    stand.write([], policy='every = "30d"', more=blocks("toml")[0])
    for command in ("add acme", "add gamma", "end gamma"):
        assert stand.call("customer", *command.split()).exit_code == 0
    advance_clock(timedelta(days=4, minutes=1))
    assert list_states() == {"acme": "active", "gamma": "ended"}
    assert [key["deleted"] for key in stand.issued().values() if "gamma" in key["name"]] == [True]

    (remove,) = guides.blocks("customers.md", "Remove ended customers")
    login = (vault_binary, stand.sandbox.vault_url, stand.sandbox.vault_token)
    run_vault(remove, *login)
    assert list_states() == {"acme": "active"}
    assert stand.call("status").exit_code == 0
    assert stand.call("customer", "resume", "gamma").exit_code == 2

    if way_back == "add":
        assert stand.call("customer", "add", "gamma").exit_code == 0
    else:
        run_vault("""echo '{"gamma": {}}' | vault kv patch secret/customers -""", *login)
    assert list_states() == {"acme": "active", "gamma": "active"}
    key = stand.sandbox.vault.read("customer-keys/gamma")["data"][FIELD]
    assert stand.sandbox.account.works(hash_of(key))


def test_a_customer_who_is_removed_too_early_is_not_to_be_resumed(stand: Stand) -> None:
    stand.write([], more=blocks("toml")[0])
    for command in ("add acme", "add gamma", "end gamma"):
        assert stand.call("customer", *command.split()).exit_code == 0
    stand.sandbox.vault.write("customers", {"acme": {}})
    output = " ".join(stand.call("status").output.split())
    assert "lacks gamma" in output
    assert "resume" not in output


def test_the_import_works_on_the_embedded_store(embedded: Stand) -> None:
    embedded.write([], policy=CALM, more=blocks("toml")[0])
    assert embedded.call("customer", "add", "acme", "--plan", "pro").exit_code == 0
    assert embedded.call("customer", "add", "beta").exit_code == 0
    (sample,) = blocks("csv")
    (embedded.folder / "customers.csv").write_text(sample, encoding="utf-8")
    preview, *_, export = run_commands(embedded, "Import customers from a CSV file")
    assert preview == blocks("text")[-1]
    assert "gamma,active,free" in export
    assert (embedded.store / "secret/customer-keys/gamma.env").is_file()


def test_the_commands_take_over_an_existing_key(stand: Stand) -> None:
    stand.write([], policy=CALM, more=blocks("toml")[0])
    key = stand.make_key()
    (stand.folder / "existing.csv").write_text(f"member,api_key\nacme,{key}\n", encoding="utf-8")
    run_commands(stand, "Take over your customers' existing keys")
    assert key in stand.sandbox.vault.read("customer-keys/acme")["data"].values()


@pytest.mark.slow
def test_a_key_that_was_mailed_to_a_student_works_until_the_course_is_over(stand: Stand) -> None:
    (policy,) = (block for block in blocks("toml") if "[policy.course]" in block)
    stand.write([], more=GROUP.replace('"standard"', '"course"') + policy)
    students = [f"student{index}@example.com" for index in range(30)]
    file = stand.folder / "students.csv"
    file.write_text("\n".join(["member", *students]), encoding="utf-8")
    assert stand.call("customer", "import", str(file)).exit_code == 0
    stand.call("run", "--once")
    shown = stand.document("status", "--all")["targets"]
    due = [datetime.fromisoformat(target["next_due"]) for target in shown]
    assert len(due) == 30
    assert min(due) > datetime.now(UTC) + timedelta(days=59)


def test_the_sandbox_configuration_has_the_same_plans_as_the_page(stand: Stand) -> None:
    def plans(text: str) -> list[str]:
        return re.findall(r"\[group\.plan\.\w+\]\nlimit = [\d.]+", text)

    assert plans(SETTINGS) == plans(blocks("toml")[0])
    assert plans(SETTINGS)


@pytest.mark.slow
def test_the_bulk_scripts_increase_every_limit_temporarily_and_suspend_one_plan(
    stand: Stand,
) -> None:
    stand.write([], policy=CALM, more=blocks("toml")[0])
    for name, plan in (("ann", "free"), ("bob", "pro"), ("cat", "pro")):
        assert stand.call("customer", "add", name, "--plan", plan).exit_code == 0
    later = f"{datetime.now(UTC) + timedelta(days=40):%Y-%m-%d}"
    assert stand.call("customer", "set", "cat", "--limit", "100", "--until", later).exit_code == 0
    scripts = [
        ROOT / "examples/customers" / name for name in ("increase_limits.sh", "suspend_plan.sh")
    ]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {"PATH": path, "ROTATOR_CONFIG": str(stand.path), **stand.environment}
    for script in scripts:
        subprocess.run([script], env=environment, cwd=stand.folder, check=True)
    listed = stand.document("customer", "list")["members"]
    assert [customer["limit"] for customer in listed] == [12, 60, 110]
    assert listed[2]["raised_until"].startswith(later)
    assert [customer["state"] for customer in listed] == ["suspended", "active", "active"]

    (undo,) = re.findall(r"`(xargs [^`]+)`", scripts[-1].read_text(encoding="utf-8"))
    subprocess.run(["bash", "-c", undo], env=environment, cwd=stand.folder, check=True)
    assert {row["state"] for row in stand.document("customer", "list")["members"]} == {"active"}
