"""`rotator customer import --key-column` takes over the keys that customers already have."""

from datetime import datetime, timedelta

import pytest

from rotator.core.formatting import format_utc_day
from rotator.core.keys.marker import KeyMarker
from rotator.sandbox.faults import Fault, FaultKind
from rotator.services.csv_import import workflow
from tests.support.scenarios.customers import GROUP, PLANS, key_of, patch
from tests.support.scenarios.existing_keys import (
    IMPORT,
    hash_of,
    import_rows,
    make_key,
    record_of,
    run,
)
from tests.support.stand import FIELD, Stand

pytestmark = pytest.mark.usefixtures("fixed_date")


@pytest.fixture
def shop(stand: Stand) -> Stand:
    stand.write([], more=f"{GROUP}{PLANS}[group.plan.credit]\nprepaid = true\n")
    stand.install()
    return stand


@pytest.mark.parametrize("store", ["stand", "embedded"])
def test_an_imported_key_gets_the_plans_limit_and_is_disabled_by_a_suspension(request, store):
    stand = request.getfixturevalue(store)
    stand.write([], more=GROUP + PLANS)
    if store == "stand":
        stand.environment["STAND_VAULT_TOKEN"] = stand.least_token()
    key = make_key(stand)
    output = import_rows(stand, f"acme,{key},pro", "beta,,pro")
    assert "1 new customer with an empty key cell will get a new key: beta" in output
    assert "1 existing key taken over 1 first key pending" in output
    run(stand, "run", "--once")
    assert (len(stand.issued()), record_of(stand, key)["limit"]) == (2, 50)
    run(stand, "customer", "suspend", "acme", "--why", "unpaid")
    assert record_of(stand, key)["disabled"]
    assert key not in stand.audit.read_text()
    run(stand, "status")


def test_a_dry_run_lists_the_lower_limits_and_the_true_first_rotation(shop):
    shop.times.shift = timedelta(days=-400)
    old_key = make_key(shop)
    shop.times.shift = timedelta()
    rows = (
        f"acme,{old_key},pro",
        f"beta,{make_key(shop, 60, limit=None)},pro",
        f"gamma,{make_key(shop, limit=50)},pro",
    )
    before = shop.state()
    preview = import_rows(shop, *rows, options=["--dry-run"])
    assert shop.state() == before
    assert (
        "2 limits will be lowered, or get another period: acme: $500/month -> $50/month "
        "beta: no limit -> $50/month; already spent, so the limit applies from the next reset"
    ) in preview
    assert preview in import_rows(shop, *rows)
    run(shop, "run", "--once")
    assert len(shop.issued()) == 3
    first, _, last = sorted(row["next_due"] for row in shop.document("status", "--all")["targets"])
    assert f"first is due on {format_utc_day(datetime.fromisoformat(first))}" in preview
    assert f"the last on {format_utc_day(datetime.fromisoformat(last))}" in preview


def test_no_rotation_is_announced_without_a_schedule(shop):
    shop.write([], more=GROUP.replace('"standard"', '"on-request"'))
    assert "rotation" not in import_rows(shop, f"acme,{make_key(shop)}")


def test_every_key_that_cannot_be_taken_over_is_refused_by_line_before_any_change(shop):
    shop.write(more=GROUP + PLANS)
    shop.put(applications := make_key(shop))
    run(shop, "customer", "add", "served")
    shop.sandbox.vault.write("keys/pasted", {FIELD: make_key(shop)})
    disabled = make_key(shop)
    shop.sandbox.account.set_disabled(hash_of(disabled), disabled=True)
    foreign = make_key(shop, name=str(KeyMarker("other", "f" * 16, "api", "a" * 16)))
    cases = [
        ("a", applications, "the key belongs to the target billing-api"),
        ("b", foreign, "the key belongs to another installation"),
        ("c", disabled, "the key is disabled"),
        ("d", "sk-or-v1-" + "0" * 64, "the key was deleted, or is not an API key"),
        ("e", shop.sandbox.management_key, "the key was deleted, or is not an API key"),
        ("served", make_key(shop), "the customer already has another key"),
        ("pasted", make_key(shop), "the customer already has another key"),
    ]
    rows = [f"good,{make_key(shop)}", *(f"{name},{key}" for name, key, _ in cases)]
    before = shop.state()
    output = import_rows(shop, *rows, code=2)
    for line, (name, _, message) in enumerate(cases, 3):
        assert f"input:{line}: {name}: {message}" in output
    assert shop.state() == before


@pytest.mark.table
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("member,api_key\na,KEY\nb,Bearer KEY", "3: the key is already in line 2"),
        ("member,api_key\na,hunter2", "2: the key column must have one whole OpenRouter key"),
        ("member,api_key\nKEY,", "2: column member has an API key"),
        ("member,plan,api_key\na,KEY", "2: column plan has an API key"),
        ("member,token\na,KEY", '1: --key-column: no column is called "api_key"'),
        ("member,api_key,API key\na,KEY,", '1: --key-column: two columns are called "api_key"'),
        ("a,KEY\nmember,api_key,plan", "1: no column is called member"),
    ],
)
def test_a_malformed_file_is_refused_without_printing_a_secret(shop, text, message):
    output = run(shop, *IMPORT, "-", stdin=text.replace("KEY", make_key(shop)), code=2)
    assert message in output
    assert "hunter2" not in output


@pytest.mark.slow
def test_a_suspended_customers_key_need_not_work(shop):
    disabled, working = make_key(shop), make_key(shop)
    shop.sandbox.account.set_disabled(hash_of(disabled), disabled=True)
    output = import_rows(shop, f"a,{disabled},,suspended", f"b,{working},,suspended")
    assert "1 key will be disabled: b 1 key already disabled: a" in output
    run(shop, "run", "--once")
    assert [key["disabled"] for key in shop.issued().values()] == [True, True]
    run(shop, "customer", "resume", "a", "b")
    assert [key["disabled"] for key in shop.issued().values()] == [True, False, False]


@pytest.mark.table
@pytest.mark.parametrize("path", ["keys/beta", "rotator/targets/customers/beta", "customers"])
def test_an_import_that_failed_at_any_write_can_be_repeated(shop, path):
    patch(shop)
    keys = {name: make_key(shop) for name in ("acme", "beta")}
    rows = [f"{name},{key}" for name, key in keys.items()]
    for method in ("POST", "PUT", "PATCH"):
        url = f"/v1/secret/data/{path}"
        shop.sandbox.faults.add(Fault(kind=FaultKind.HTML, method=method, path=url, status=400))
    import_rows(shop, *rows, code=1)
    shop.sandbox.faults.clear()
    run(shop, "run", "--once")
    import_rows(shop, *rows)
    run(shop, "run", "--once")
    assert len(shop.issued()) == 2
    assert all(key_of(shop, name)["hash"] == hash_of(key) for name, key in keys.items())


def test_a_key_that_was_disabled_after_an_interruption_is_refused(shop):
    key = make_key(shop)
    rows = (f"acme,{key}", f"beta,{make_key(shop)}")
    url = "/v1/secret/data/keys/beta"
    shop.sandbox.faults.add(Fault(kind=FaultKind.HTML, method="POST", path=url, status=400))
    import_rows(shop, *rows, code=1)
    shop.sandbox.account.set_disabled(hash_of(key), disabled=True)
    assert "input:2: acme: the key is disabled" in import_rows(shop, *rows, code=2)
    assert "1 already managed" in import_rows(shop, f"acme,{key},,suspended")


def test_a_repeated_import_does_not_bring_back_a_rotated_key(shop):
    row = f"acme,{make_key(shop)}"
    import_rows(shop, row)
    run(shop, "rotate", "acme")
    before = shop.state()
    import_rows(shop, row)
    assert shop.state() == before


def test_a_key_that_is_stored_after_the_verification_is_not_overwritten(shop, monkeypatch):
    other = make_key(shop)
    take_over_keys = workflow.take_over_keys

    def store_other_key_first(*arguments):
        shop.sandbox.vault.write("keys/acme", {FIELD: other})
        return take_over_keys(*arguments)

    monkeypatch.setattr(workflow, "take_over_keys", store_other_key_first)
    assert "another process" in import_rows(shop, f"acme,{make_key(shop)}", code=1)
    assert key_of(shop, "acme")["hash"] == hash_of(other)


def test_a_known_customer_without_a_key_can_bring_one_and_keeps_other_fields(shop):
    shop.sandbox.vault.write("keys/acme", {"REGION": "eu"})
    import_rows(shop, "acme,,,suspended")
    run(shop, "run", "--once")
    key = make_key(shop)
    assert "The first is due on" in import_rows(shop, f"acme,{key},,active")
    run(shop, "run", "--once")
    assert shop.sandbox.vault.read("keys/acme")["data"] == {"REGION": "eu", FIELD: key}
    assert not record_of(shop, key)["disabled"]


def test_a_payment_raises_the_prepaid_limit_of_an_imported_key(shop):
    key = make_key(shop, 7, limit=20, limit_reset=None)
    import_rows(shop, f"acme,{key},credit,,20")
    run(shop, "customer", "set", "acme", "--plan", "credit", "--limit", "40")
    assert record_of(shop, key)["limit"] == 40


@pytest.mark.parametrize("option", ["--key-column", "--ignore-column"])
def test_an_unread_column_of_keys_is_refused_until_an_option_names_it(shop, option):
    key = make_key(shop)
    text = f"member,My token\nacme,{key}\nbeta,"
    for dry_run in (["--dry-run"], []):
        output = run(shop, "customer", "import", "-", *dry_run, stdin=text, code=2)
        assert 'standard input:1: column "My token" has OpenRouter keys' in output
        assert f"`{option} 'My token'`" in output
    assert shop.document("customer", "list")["members"] == []
    run(shop, "customer", "import", "-", option, "My token", stdin=text)
    assert key_of(shop, "acme") == (record_of(shop, key) if option == "--key-column" else None)


def test_the_error_for_a_second_column_of_keys_does_not_advise_a_second_key_column(shop):
    text = f"member,api_key,spare\nacme,{make_key(shop)},{make_key(shop)}"
    output = run(shop, *IMPORT, "-", stdin=text, code=2)
    assert "`--ignore-column spare`" in output
    assert "--key-column" not in output
    run(shop, *IMPORT, "-", "--ignore-column", "spare", stdin=text)


def test_a_key_that_is_taken_for_a_title_is_not_printed(shop):
    keys = [make_key(shop), make_key(shop)]
    output = run(shop, "customer", "import", "-", stdin=f"a,{keys[0]}\nb,{keys[1]}", code=2)
    assert "no column is called member" in output
    assert not any(key[-20:] in output for key in keys)


def test_the_preview_shows_that_earlier_spending_counts_against_an_imported_balance(shop):
    shop.times.shift = timedelta(days=-60)
    key = make_key(shop, 8, limit=20, limit_reset=None)
    shop.times.shift = timedelta()
    assert "$8" in import_rows(shop, f"acme,{key},credit,,12", options=["--dry-run"])


@pytest.mark.parametrize("limit", [None, 500])
def test_the_preview_says_whether_an_exempt_key_has_no_limit(shop, limit):
    row = f"acme,{make_key(shop, 12, limit=limit)},credit,,10"
    assert ("without limit" in import_rows(shop, row, options=["--dry-run"])) is (limit is None)


def test_check_does_not_advise_a_top_up_of_prepaid_credit_that_expires(shop):
    import_rows(shop, f"acme,{make_key(shop, 10, limit=10, limit_reset=None)},credit,,10")
    run(shop, "run", "--once")
    assert "`rotator customer set customers/acme --limit USD`" in run(shop, "check", "acme")


@pytest.mark.table
@pytest.mark.parametrize(
    ("group_key", "own_period", "cell", "shown", "expected"),
    [
        ("{}", "monthly", "", "acme: $50/month", (50, "monthly")),
        ('{ limit_reset = "monthly" }', None, "", "what is left of $50 lifetime", (40, None)),
        ("{}", "monthly", "30", "$50/month -> $30 lifetime", (20, None)),
        ("{ limit = 30 }", "monthly", "", "$50/month -> $30 lifetime", (20, None)),
    ],
)
def test_only_an_inherited_amount_inherits_its_period(
    stand, group_key, own_period, cell, shown, expected
):
    stand.write([], more=f"{GROUP.partition('key = ')[0]}key = {group_key}\n")
    key = make_key(stand, 10, limit=50, limit_reset=own_period)
    assert shown in import_rows(stand, f"acme,{key},,,{cell}")
    run(stand, "rotate", "acme")
    *_, successor = stand.issued().values()
    assert (successor["limit"], successor["limit_reset"]) == expected


@pytest.mark.slow
def test_a_payment_that_does_not_reach_the_key_names_the_limit_to_set_in_the_console(shop):
    key = make_key(shop, 10, limit=10, limit_reset=None)
    shop.sandbox.vault.write("keys/acme", {FIELD: key}, None)
    run(shop, "customer", "add", "acme", "--plan", "credit", "--limit", "20")
    advice = "to $50 lifetime in OpenRouter's console"
    assert advice in run(shop, "customer", "set", "acme", "--limit", "50")
    assert advice in run(shop, "check", "acme")
    owner = f"Bearer {shop.sandbox.management_key}"
    shop.sandbox.account.update_key(owner, hash_of(key), {"limit": 50})
    output = run(shop, "check", "acme")
    assert "$40 left to spend" in output
    assert "limit reached" not in output + run(shop, "status", "acme")
