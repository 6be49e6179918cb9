"""An adopted key brings its spending along, and its limit is enforced or reported as not enforced."""

from datetime import timedelta

import pytest

from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import hash_of, import_rows, make_key, record_of, run
from tests.support.stand import FIELD

pytestmark = pytest.mark.usefixtures("fixed_date")
SET_LIMIT = ("add", "--yes", "--name", "billing", "--limit")


@pytest.fixture
def key(stand):
    """A key that spent $60 while it was unmanaged, and was then added with a limit of $50."""
    stand.write(["other"], policy='every = "365d"\ngrace = "60d"')
    key = make_key(stand, 60)
    run(stand, "run", "--once")
    stand.sandbox.vault.write("billing", {FIELD: key})
    output = run(stand, "add", "--yes", "secret/billing", "--limit", "50/month")
    assert "not enforced yet" in output
    assert "applies from" not in output
    run(stand, "run", "--once")
    return key


@pytest.mark.slow
def test_commands_show_the_true_spending_and_what_enforces_the_limit(stand, key):
    for command in (
        ("status",),
        ("status", "billing"),
        ("check", "billing", "--strict"),
        ("spend", "--over", "80"),
        (*SET_LIMIT, "50"),
        (*SET_LIMIT, "60"),
    ):
        output = run(stand, *command)
        assert "not enforced yet ($60 spent)" in output
        assert "rotator add --name billing --limit" in output
    report = stand.document("spend", "--over", "80")
    (row,) = report["spending"]
    assert (row["spent"], row["limit_enforced"], report["other_keys"]["spent"]) == (60, False, 0)
    run(stand, "rotate", "billing")
    assert "not enforced on the old key" in run(stand, "status")
    assert "no target has spent 80%" in run(stand, "spend", "--over", "80")


def test_a_confirmed_limit_is_enforced_but_not_by_a_process_with_the_previous_limit(stand, key):
    file = stand.config().source
    previous = file.read_text()
    assert "not enforced" not in run(stand, *SET_LIMIT, "100")
    for text, expected in ((previous, 500), (file.read_text(), 100)):
        file.write_text(text)
        run(stand, "run", "--once")
        assert record_of(stand, key)["limit"] == expected
    assert "not enforced" not in run(stand, "status")


@pytest.mark.slow
def test_a_reset_ends_the_exemption(stand, key, advance_clock):
    assert "keeps its own limit until a reset" in run(stand, "status")
    assert record_of(stand, key)["limit"] == 500
    advance_clock(timedelta(days=20))
    run(stand, "run", "--once")
    assert record_of(stand, key)["limit"] == 50
    assert "not enforced" not in run(stand, "status")
    (incident,) = stand.document("status")["incidents"]
    assert "no longer exempt from the limit of $50/month" in incident["detail"]


@pytest.mark.slow
def test_an_earlier_month_is_found_under_the_former_name(stand, key, advance_clock):
    month = f"{stand.times():%Y-%m}"
    advance_clock(timedelta(days=20))
    run(stand, "run", "--once")
    file = stand.config().source
    file.write_text(file.read_text().replace('"billing"', '"invoices"'))
    run(stand, "run", "--once")
    output = run(stand, "spend", "invoices", "--month", month)
    assert "former name billing" in output
    assert "spent $60" in output


@pytest.mark.slow
@pytest.mark.parametrize("name", ["billing", "invoices"])
@pytest.mark.parametrize("is_exempt", [True, False])
def test_the_preview_knows_the_ledger_of_a_removed_target(stand, key, name, is_exempt):
    if not is_exempt:
        run(stand, *SET_LIMIT, "70")
        run(stand, "run", "--once")
    run(stand, "remove", "billing", "--yes")
    limit = "55/month" if is_exempt else "40/month"
    output = run(stand, "add", "--yes", "secret/billing", "--name", name, "--limit", limit)
    run(stand, "run", "--once")
    assert record_of(stand, key)["limit"] == (500 if is_exempt else 40)
    assert ("not enforced" in output, "will reject" in output) == (is_exempt, not is_exempt)


@pytest.mark.slow
@pytest.mark.parametrize("own_limit", [None, 50])
def test_a_shared_key_has_only_its_own_limit_and_commands_say_so(stand, own_limit):
    key = make_key(stand, 10, limit=own_limit)
    for name in ("billing", "shop"):
        stand.sandbox.vault.write(name, {FIELD: key})
    outputs = [run(stand, "add", "--yes", "secret/billing", "secret/shop", "--limit", "50/month")]
    run(stand, "run", "--once", code=3)
    stand.sandbox.account.spend(hash_of(key), 40)
    run(stand, "run", "--once", code=3)
    assert record_of(stand, key)["limit"] == own_limit
    for command in (("status",), ("status", "billing"), ("check", "billing")):
        outputs.append(run(stand, *command, code=None))
        assert ("are rejected" in outputs[-1]) == bool(own_limit)
    commands = (("spend", "--over", "80"), ("spend", "billing"), (*SET_LIMIT, "60"))
    outputs += (run(stand, *command) for command in commands)
    assert ["not enforced" in output for output in outputs] == [not own_limit] * len(outputs)
    run(stand, "rotate", "billing")
    run(stand, "run", "--once")
    assert record_of(stand, key)["limit"] == 50
    assert "not enforced" not in run(stand, "status", code=3)


def test_deleting_an_imported_key_before_the_first_run_does_not_refill_its_successor(stand):
    stand.write([], more=f"{GROUP}[group.plan.credit]\nprepaid = true\n")
    key = make_key(stand, 8, limit=10, limit_reset=None)
    import_rows(stand, f"acme,{key},credit,,10")
    run(stand, "rotate", "acme")
    stand.sandbox.account.set_deleted(hash_of(key))
    run(stand, "run", "--once")
    assert [record["limit"] for record in stand.issued().values()] == [10, 2]
