"""Importing an export undoes no change that was made after the export."""

from __future__ import annotations

import re
from datetime import timedelta

import pytest
from click.testing import Result

from rotator.cli.commands.customer import importing
from tests.support.scenarios.customers import GROUP, PLANS, SIBLING_GROUP, patch
from tests.support.stand import CALM, Stand

RESTORE = ("--ignore-column", "rotator_revision")


@pytest.fixture(params=["stand", "embedded", "real_vault"])
def anywhere(request: pytest.FixtureRequest, tmp_path, monkeypatch) -> Stand:
    """A group with plans, with the simulated Vault, the embedded store or a real Vault."""
    if request.param != "real_vault":
        stand = request.getfixturevalue(request.param)
        stand.write([], policy=CALM, more=GROUP + PLANS)
        return stand
    stand = request.getfixturevalue("stand")
    vault = request.getfixturevalue("real_vault")
    text = stand.write([], policy=CALM, more=GROUP + PLANS, vault=vault.address).read_text()
    stand.path.write_text(text.replace("secret/", f"secret/{tmp_path.name}/"))
    stand.environment["STAND_VAULT_TOKEN"] = vault.root_token
    monkeypatch.setenv("STAND_VAULT_TOKEN", vault.root_token)
    return stand


@pytest.fixture
def shop(stand: Stand) -> Stand:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    customer(stand, "add acme beta --plan free")
    return stand


def customer(stand: Stand, words: str) -> str:
    result = stand.call("customer", *words.split())
    assert result.exit_code == 0, result.output
    return result.stdout


def load(stand: Stand, text: str, *options: str) -> Result:
    file = stand.folder / "export.csv"
    file.write_text(text)
    return stand.call("customer", "import", str(file), *options)


def listed(stand: Stand) -> dict[str, str]:
    stand.call("run", "--once")  # A resumed customer is listed as suspended until then.
    members = stand.document("customer", "list")["members"]
    return {member["name"]: f"{member['state']} {member['plan']}" for member in members}


def skipped(result: Result) -> list[str]:
    return result.stderr.partition("Skipped:")[2].partition("rotator:")[0].replace(",", " ").split()


def test_changed_customers_are_skipped_until_the_operator_restores_them(anywhere: Stand) -> None:
    customer(anywhere, "add acme beta gamma --plan free")
    export = customer(anywhere, "list --csv")
    exported = listed(anywhere)
    customer(anywhere, "suspend acme")
    edited = export.replace("acme,active,free", "acme,active,pro").replace(
        "beta,active,free", "beta,active,pro"
    )
    for options in (["--dry-run"], []):
        result = load(anywhere, edited, *options)
        assert (result.exit_code, skipped(result)) == (3, ["acme"])
        assert "0 new, 1 changed, 1 unchanged" in result.stdout
        assert "not in the file" not in result.stdout
        assert "`--ignore-column rotator_revision`" in result.stderr
    assert listed(anywhere) == exported | {"acme": "suspended free", "beta": "active pro"}
    assert load(anywhere, export, *RESTORE).exit_code == 0
    assert listed(anywhere) == exported


def test_an_edit_of_a_current_export_is_applied_and_can_be_repeated(shop: Stand) -> None:
    customer(shop, "suspend acme")
    export = customer(shop, "list --csv")
    header, *rows = export.splitlines()
    assert header == "member,state,plan,limit,limit_reset,policy,rotator_revision"
    assert all(re.fullmatch(".*,[^\\W\\daeiou]{16}", row) for row in rows)
    for options in (["--dry-run"], [], []):
        result = load(shop, export.replace("suspended", "active"), *options)
        assert result.exit_code == 0
        assert "rotator_revision" not in result.output
    assert listed(shop)["acme"] == "active free"


def test_a_revision_survives_a_spreadsheet_that_changes_ids_and_letter_case(shop: Stand) -> None:
    customer(shop, "add 007 --plan free")
    export = customer(shop, "list --csv").upper().replace("007", "7")
    customer(shop, "suspend 007 acme")
    assert skipped(load(shop, export, "--match-ids")) == ["007", "acme"]


def test_a_sort_that_leaves_the_revisions_behind_undoes_nothing(shop: Stand) -> None:
    header, *rows = customer(shop, "list --csv").replace("free", "pro").splitlines()
    (acme, first), (beta, second) = (row.rsplit(",", 1) for row in rows)
    customer(shop, "suspend acme")
    result = load(shop, f"{header}\n{beta},{first}\n{acme},{second}\n")
    assert (result.exit_code, skipped(result)) == (3, ["acme"])
    assert listed(shop) == {"acme": "suspended free", "beta": "active pro"}


def test_a_new_customer_does_not_take_the_revision_of_a_similar_id(shop: Stand) -> None:
    export = customer(shop, "list --csv")
    assert load(shop, f"{export}ACME,active,pro,,,,\n", "--new-member", "ACME").exit_code == 0
    assert listed(shop)["ACME"] == "active pro"


def test_a_deferred_stop_is_not_undone(shop: Stand) -> None:
    debtors = [f"c{index}" for index in range(5)]
    customer(shop, f"add {' '.join(debtors)} --plan free")
    shop.call("run", "--once")
    export = customer(shop, "list --csv")
    patch(shop, **{name: {"state": "suspended"} for name in debtors})
    assert listed(shop)["c0"] == "active free"
    before = shop.sandbox.vault.read("customers")["data"]
    assert skipped(load(shop, export)) == debtors
    assert shop.sandbox.vault.read("customers")["data"] == before


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_a_customer_who_was_removed_from_the_list_is_not_added_again(
    shop: Stand, *, is_forgotten: bool
) -> None:
    shop.call("run", "--once")
    export = customer(shop, "list --csv")
    if is_forgotten:
        customer(shop, "end acme")
        shop.times.shift += timedelta(days=10)
    vault = shop.sandbox.vault
    vault.write("customers", {"beta": vault.read("customers")["data"]["beta"]})
    assert ("acme" not in listed(shop)) is is_forgotten
    result = load(shop, export)
    assert (result.exit_code, skipped(result)) == (3, ["acme"])
    assert "acme" not in vault.read("customers")["data"]
    assert load(shop, export, *RESTORE).exit_code == 0
    assert listed(shop)["acme"] == "active free"


def test_a_move_to_another_list_of_the_group_is_no_change(shop: Stand) -> None:
    shop.call("run", "--once")
    export = customer(shop, "list --csv")
    lists = 'members = ["secret/more", "secret/customers"]'
    shop.path.write_text(shop.path.read_text().replace('members = "secret/customers"', lists))
    entries = shop.sandbox.vault.read("customers")["data"]
    shop.sandbox.vault.write("more", {"acme": entries["acme"]})
    shop.sandbox.vault.write("customers", {"beta": entries["beta"]})
    assert load(shop, export.replace("free", "pro")).exit_code == 0
    assert listed(shop) == {"acme": "active pro", "beta": "active pro"}


def test_a_copied_row_adds_a_new_customer(shop: Stand) -> None:
    export = customer(shop, "list --csv")
    assert load(shop, export + export.splitlines()[1].replace("acme", "gamma")).exit_code == 0
    assert listed(shop)["gamma"] == "active free"


def test_a_change_during_the_import_is_not_undone(shop: Stand, monkeypatch) -> None:
    export = customer(shop, "list --csv")

    def suspend(*_, **__) -> None:
        patch(shop, acme={"state": "suspended"})

    monkeypatch.setattr(importing, "_print_preview", suspend)
    result = load(shop, export)
    assert (result.exit_code, skipped(result)) == (3, ["acme"])
    assert listed(shop)["acme"] == "suspended free"


def test_a_file_without_revisions_resumes_a_customer(shop: Stand) -> None:
    export = customer(shop, "list --csv")
    customer(shop, "suspend acme")
    assert load(shop, re.sub(r"(?m),\w+$", "", export)).exit_code == 0
    assert listed(shop)["acme"] == "active free"


def test_an_export_of_another_group_is_imported_whole(stand: Stand) -> None:
    groups = SIBLING_GROUP.format("eu", 5.0) + SIBLING_GROUP.format("us", 5.0)
    stand.write([], policy=CALM, more=groups)
    customer(stand, "add acme --group eu --limit 7")
    result = load(stand, customer(stand, "list --csv --group eu"), "--group", "us")
    assert result.exit_code == 0
    assert stand.sandbox.vault.read("us")["data"]["acme"]["limit"] == 7


def test_an_export_of_another_installation_is_imported_whole(shop: Stand) -> None:
    export = customer(shop, "list --csv")
    text = shop.path.read_text().replace("secret/", "secret/second/")
    shop.path.write_text(re.sub(r'(?m)^instance = ".*"', 'instance = "second"', text))
    customer(shop, "add acme --plan pro")
    assert load(shop, export).exit_code == 0
    assert listed(shop) == {"acme": "active free", "beta": "active free"}
