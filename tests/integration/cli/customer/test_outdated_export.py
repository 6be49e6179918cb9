"""Importing an export undoes no change that was made after the export."""

import re
from datetime import timedelta

import pytest
from click.testing import Result

from rotator.cli.commands.customer import importing
from rotator.core.secret_size import MAX_SECRET_BYTES_ON_CONSUL, measure_json_bytes
from rotator.sandbox.faults import Fault, FaultKind
from rotator.services.csv_import import workflow
from tests.support.scenarios.customers import GROUP, PLANS, SIBLING_GROUP, key_of, patch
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
    assert all(re.fullmatch(".*,[^\\W\\daeiou]{24}", row) for row in rows)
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


@pytest.mark.parametrize("cell", ["#REF!", "0", "b" * 15, "b" * 17, "a" * 16, "lookuperrorvalue"])
def test_a_damaged_revision_is_refused_without_advice_that_ends_the_protection(
    shop: Stand, cell: str
) -> None:
    export = re.sub(r"(?m)^(acme,.*,)\w+$", rf"\g<1>{cell}", customer(shop, "list --csv"))
    customer(shop, "suspend acme")
    for options in (["--dry-run"], []):
        result = load(shop, export.replace("free", "pro"), *options)
        assert result.exit_code == 2
        assert "export.csv:2: the cell for rotator_revision is damaged" in result.stderr
        assert "Export the list again" in " ".join(result.stderr.split())
        assert not re.search("empty|ignore", result.stderr)
    assert listed(shop) == {"acme": "suspended free", "beta": "active free"}
    assert load(shop, export, *RESTORE).exit_code == 0


def edit(export: str, **cells: str) -> str:
    """Return an export in which each named customer's first cells after the id are replaced."""
    for name, text in cells.items():
        old = ",".join(["[^,]*"] * len(text.split(",")))
        export = re.sub(rf"(?m)^{name},{old}", f"{name},{text}", export)
    return export


def limits(stand: Stand, *options: str) -> list[float]:
    return [member["limit"] for member in stand.document("customer", "list", *options)["members"]]


@pytest.fixture
def export(stand: Stand, fixed_date) -> str:
    """An export of acme and beta, who have limits of $20 in a group without plans."""
    stand.write([], policy=CALM, more=GROUP)
    customer(stand, "add acme beta --limit 20")
    return customer(stand, "list --csv")


def test_each_further_edit_of_one_export_applies(anywhere: Stand) -> None:
    anywhere.path.write_text(anywhere.path.read_text().replace(PLANS, ""))
    customer(anywhere, "add acme beta --limit 20")
    export = customer(anywhere, "list --csv")
    for acme, beta in ((500, 20), (500, 30), (500, 30), (50, 40), (20, 20), (60, 20)):
        edited = edit(export, acme=f"active,,{acme}", beta=f"active,,{beta}")
        for options in (["--dry-run"], []):
            result = load(anywhere, edited, *options)
            assert result.exit_code == 0, result.output
        assert limits(anywhere) == [acme, beta]


@pytest.mark.parametrize(
    "save",
    [
        lambda text: text,
        lambda text: text.replace(".0,", ",").replace(",", ";").upper().replace("\n", "\r\n"),
        lambda text: re.sub(",policy|default,(?=\\w{24})", "", text),
    ],
    ids=["as exported", "by a spreadsheet", "without a column"],
)
def test_a_second_copy_changes_only_its_edited_rows(stand: Stand, export: str, save) -> None:
    # The revisions of this export also cover an earlier import.
    load(stand, edit(export, acme="active,,30"))
    export = customer(stand, "list --csv")
    assert load(stand, edit(export, acme="active,,100")).exit_code == 0
    for options in (["--dry-run"], []):
        result = load(stand, save(edit(export, beta="active,,70")), "--match-ids", *options)
        assert (result.exit_code, skipped(result)) == (3, ["acme"])
    assert limits(stand) == [100, 70]
    assert load(stand, save(export), "--match-ids").exit_code == 0
    assert limits(stand) == [30, 20]


def test_an_added_row_counts_as_an_edit(shop: Stand) -> None:
    export = customer(shop, "list --csv")
    load(shop, edit(export, acme="active,pro"))
    assert skipped(load(shop, f"{export}newco,active,free\n")) == ["acme"]


def test_a_row_that_is_only_outdated_does_not_count_as_an_edit(stand: Stand, export: str) -> None:
    load(stand, edit(export, acme="active,,100"))
    customer(stand, "set beta --limit 70")
    assert skipped(load(stand, export)) == ["beta"]
    assert limits(stand) == [20, 70]


def test_an_export_of_0_21_0_can_still_be_edited(stand: Stand, export: str) -> None:
    export = re.sub(r"(?m)(?<=,\w{16})\w{8}$", "", export)
    for limit in (500, 50):
        assert load(stand, edit(export, acme=f"active,,{limit}")).exit_code == 0
    customer(stand, "set beta --limit 70")
    assert skipped(load(stand, export)) == ["beta"]


def test_a_customer_whom_the_file_resumed_can_be_edited_again(shop: Stand) -> None:
    customer(shop, "suspend acme beta")
    export = customer(shop, "list --csv")
    for plan, state in (("pro", "suspended"), ("free", "active")):
        edited = edit(export, acme=f"active,{plan}", beta=f"{state},{plan}")
        assert load(shop, edited).exit_code == 0
        assert listed(shop) == {"acme": f"active {plan}", "beta": f"{state} {plan}"}


def test_the_exports_of_two_groups_can_be_edited_alternately(stand: Stand) -> None:
    groups = SIBLING_GROUP.format("eu", 5.0) + SIBLING_GROUP.format("us", 5.0)
    stand.write([], policy=CALM, more=groups)
    exports = {}
    for group in ("eu", "us"):
        customer(stand, f"add acme --group {group} --limit 7")
        exports[group] = customer(stand, f"list --csv --group {group}")
    for group, limit in (("eu", 8), ("us", 9), ("eu", 10), ("us", 11)):
        edited = edit(exports[group], acme=f"active,,{limit}")
        assert load(stand, edited, "--group", group).exit_code == 0
        assert stand.sandbox.vault.read(group)["data"]["acme"]["limit"] == limit


def test_an_older_export_does_not_undo_the_edit_of_a_newer_one(stand: Stand, export: str) -> None:
    load(stand, edit(export, acme="active,,500", beta="active,,500"))
    newer = edit(customer(stand, "list --csv"), acme="active,,70")
    assert load(stand, newer).exit_code == 0
    assert skipped(load(stand, edit(export, acme="active,,50", beta="active,,50"))) == ["acme"]
    assert limits(stand) == [70, 50]


def test_a_sorted_export_can_be_edited_again(stand: Stand, export: str) -> None:
    header, *rows = export.splitlines()
    first, second = (row.rsplit(",", 1)[1] for row in rows)
    load(stand, edit(export, acme="active,,500"))
    text = f"{header}\nbeta,active,,20,,,{first}\nacme,active,,50,,,{second}\n"
    assert load(stand, text).exit_code == 0
    assert load(stand, edit(export, acme="active,,60")).exit_code == 0
    assert limits(stand) == [60, 20]


@pytest.mark.parametrize("command", ["suspend acme", "set acme --limit 70", "set acme --limit 500"])
def test_a_further_edit_does_not_undo_a_command_of_the_same_operator(
    stand: Stand, export: str, command: str
) -> None:
    for limit in (500, 50):
        assert load(stand, edit(export, acme=f"active,,{limit}")).exit_code == 0
    customer(stand, command)
    before = stand.sandbox.vault.read("customers")["data"]["acme"]
    # A row that agrees with the later change must not make the file current again.
    agreeing = edit(export, acme=f"{before['state']},,{before['limit']}")
    assert load(stand, agreeing).exit_code == 0
    result = load(stand, edit(export, acme="active,,60", beta="active,,60"))
    assert (result.exit_code, skipped(result)) == (3, ["acme"])
    assert stand.sandbox.vault.read("customers")["data"]["acme"] == before


def test_another_operators_copy_does_not_undo_an_edit(
    stand: Stand, export: str, monkeypatch
) -> None:
    load(stand, edit(export, acme="active,,500"))
    monkeypatch.setenv("SUDO_USER", "colleague")
    assert skipped(load(stand, edit(export, beta="active,,30"))) == ["acme"]
    assert limits(stand) == [500, 30]


@pytest.mark.parametrize(
    "stop", ["suspended", "ended", "active until 2099-01-01 then ended", "active,,0", "active,,5"]
)
def test_no_copy_of_the_file_undoes_a_stop_that_it_made(
    stand: Stand, export: str, stop: str
) -> None:
    stand.sandbox.account.spend(key_of(stand, "acme")["hash"], 10)
    load(stand, edit(export, acme="active,,500"))
    for _ in range(2):
        assert load(stand, edit(export, acme=stop)).exit_code == 0
    result = load(stand, edit(export, acme="active,,500"))
    assert (result.exit_code, skipped(result)) == (3, ["acme"])


def test_no_copy_of_the_file_undoes_the_end_of_a_suspended_customer(shop: Stand) -> None:
    customer(shop, "suspend acme")
    export = customer(shop, "list --csv")
    assert load(shop, edit(export, acme="ended")).exit_code == 0
    assert skipped(load(shop, export)) == ["acme"]


def test_a_file_does_not_repeat_a_stop_that_was_lifted(stand: Stand, export: str) -> None:
    load(stand, edit(export, acme="active,,500"))
    load(stand, stop := edit(export, acme="suspended,,500"))
    customer(stand, "resume acme")
    assert skipped(load(stand, stop)) == ["acme"]


def test_a_change_during_the_first_import_is_not_undone_by_the_second(
    stand: Stand, export: str, monkeypatch
) -> None:
    save_settings = workflow.save_settings

    def save_and_suspend(*arguments):
        errors = save_settings(*arguments)
        patch(stand, acme={"state": "suspended"})
        return errors

    with monkeypatch.context() as patches:
        patches.setattr(workflow, "save_settings", save_and_suspend)
        load(stand, edit(export, acme="active,,500"))
    assert skipped(load(stand, edit(export, acme="active,,50"))) == ["acme"]


def test_a_dry_run_or_a_failed_import_leaves_the_file_editable(stand: Stand, export: str) -> None:
    load(stand, edit(export, acme="active,,500"))
    assert load(stand, edit(export, acme="active,,40"), "--dry-run").exit_code == 0
    for method in ("POST", "PATCH"):
        stand.sandbox.faults.add(
            Fault(
                kind=FaultKind.ERROR, method=method, path="*/data/customers", status=403, count=None
            )
        )
    assert load(stand, edit(export, acme="active,,50")).exit_code == 1
    stand.sandbox.faults.clear()
    assert load(stand, edit(export, acme="active,,60")).exit_code == 0
    assert limits(stand) == [60, 20]


def test_without_access_to_the_receipts_an_import_applies_and_warns(
    stand: Stand, export: str
) -> None:
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, path="*/spend/imports", status=403, count=None)
    )
    result = load(stand, edit(export, acme="active,,500"))
    assert result.exit_code == 0
    assert "export the list again before you edit" in " ".join(result.stderr.split())
    assert skipped(load(stand, edit(export, acme="active,,50", beta="suspended"))) == ["acme"]
    assert stand.sandbox.vault.read("customers")["data"]["beta"]["state"] == "suspended"


@pytest.mark.parametrize("document", [{}, {"receipts": 7}, {"receipts": [None]}])
def test_damaged_receipts_only_outdate_the_file(stand: Stand, export: str, document) -> None:
    load(stand, edit(export, acme="active,,500"))
    stand.sandbox.vault.write("rotator/spend/imports", document)
    for limit in (30, 40):
        assert skipped(load(stand, edit(export, beta=f"active,,{limit}"))) == ["acme"]
    assert limits(stand) == [500, 40]


def test_an_import_that_changes_no_exported_customer_stores_no_receipts(
    stand: Stand, export: str
) -> None:
    assert load(stand, export).exit_code == 0
    assert load(stand, "member,limit\nacme,30\n").exit_code == 0
    assert "rotator/spend/imports" not in stand.sandbox.vault.secrets


def test_the_oldest_receipts_make_room_for_new_ones(stand: Stand, export: str) -> None:
    vault = stand.sandbox.vault
    old = [f"{number:016}"[::-1] for number in range(20_000)]
    vault.write("rotator/spend/imports", {"receipts": " ".join(old)})
    for limit in (500, 50):
        assert load(stand, edit(export, acme=f"active,,{limit}")).exit_code == 0
    document = vault.read("rotator/spend/imports")["data"]
    assert document["receipts"].split()[:-1] == old[1:]
    assert measure_json_bytes(document) <= MAX_SECRET_BYTES_ON_CONSUL


@pytest.mark.parametrize(
    ("start", "edit", "undo"),
    [
        ("suspend acme", ("suspended", "active"), "suspend acme"),
        ("set acme --plan free", ("acme,active,free", "acme,active,pro"), "set acme --plan free"),
        ("set acme --plan free", ("acme,active", "acme,suspended"), "resume acme"),
    ],
)
def test_a_return_to_the_exported_settings_is_not_undone(shop: Stand, start, edit, undo) -> None:
    customer(shop, start)
    before = listed(shop)
    edited = customer(shop, "list --csv").replace(*edit)
    assert load(shop, edited).exit_code == 0
    assert listed(shop) != before
    customer(shop, undo)
    assert load(shop, edited).exit_code == 3
    assert listed(shop) == before
    assert load(shop, customer(shop, "list --csv").replace(*edit)).exit_code == 0


def test_an_emptied_revision_undoes_no_stop(shop: Stand) -> None:
    emptied = re.sub(r"(?m)^(acme,.*,)\w{24}", r"\1", customer(shop, "list --csv"))
    customer(shop, "suspend acme")
    assert load(shop, emptied).exit_code == 3
    assert listed(shop)["acme"] == "suspended free"


def test_an_added_row_can_be_edited_until_its_customer_changes(shop: Stand) -> None:
    export = customer(shop, "list --csv")
    for plan in ("pro", "free"):
        assert load(shop, f"{export}newco,active,{plan}\n").exit_code == 0
    customer(shop, "suspend newco")
    assert load(shop, f"{export}newco,active,free\n").exit_code == 3
    assert listed(shop)["newco"] == "suspended free"
