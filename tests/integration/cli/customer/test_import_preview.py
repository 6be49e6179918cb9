"""The import says all that it changes about existing keys, and reads what databases export."""

from datetime import timedelta

import pytest

from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import import_rows, make_key, run

DIGITS = "0123456789abcdef" * 4
LABEL = "sk-or-v1-abc...123"


@pytest.fixture(autouse=True)
def _group(fixed_date, stand):
    stand.write([], more=GROUP)


def preview(stand, text, *options, code=0):
    return run(stand, "customer", "import", "-", "--dry-run", *options, stdin=text, code=code)


def test_raised_limits_lost_expiries_and_earlier_spending_are_listed(stand):
    day = f"{stand.times() + timedelta(days=14):%Y-%m-%d}"
    trial = make_key(stand, 3, limit=5, expires_at=f"{day}T00:00:00Z")
    output = import_rows(stand, f"acme,{make_key(stand, limit=0)},,,5", f"zeta,{trial},,,5")
    assert "1 limit will be raised: acme: $0/month -> $5/month" in output
    assert f"no longer ends access: zeta: {day}" in output
    assert "billed already: zeta: $3" in output
    advised = output.split('"')[1].replace("YYYY-MM-DD", day)
    assert "billed" not in import_rows(stand, f"zeta,{trial},,{advised}")


@pytest.mark.parametrize("cell", [DIGITS, LABEL])
def test_a_hash_or_a_label_shows_that_a_key_exists_but_cannot_be_taken_over(stand, cell):
    text = f"member,api_key\nacme,{cell}"
    assert "needs the whole keys" in preview(stand, text)
    assert "masked label" in preview(stand, text, "--key-column", "api_key", code=2)


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("All customers\nCustomer;limit\nacme;12.50", ()),
        ("customer,member,limit\nAcme Inc,acme,12.50", ()),
        ("customer,id,limit\nAcme Inc,acme,12.50", ("--map-column", "id=member")),
        (",member,limit\n0,acme,12.5", ()),
        ("member,limit\nacme,1.25E+01", ()),
        ("member,limit,key\nacme,12.5,NULL", ("--key-column", "key")),
    ],
)
def test_common_exports_are_read(stand, text, options):
    assert "acme: new, state active, limit $12.50" in preview(stand, text, *options)


@pytest.mark.parametrize(
    ("column", "cell"), [("limit", DIGITS), ("plan", DIGITS), ("limit", DIGITS[:60])]
)
def test_no_error_quotes_a_key_without_its_prefix(stand, column, cell):
    assert DIGITS[:12] not in preview(stand, f"member,{column}\nacme,{cell}", code=2)


@pytest.mark.parametrize("title", ["remaining", "limit_remaining", "Credits left"])
def test_a_remaining_budget_stops_the_import_only_if_a_new_customer_gets_no_limit(stand, title):
    text = f"member,{title}\nmira,3.00"
    preview(stand, text)
    stand.write([], more=GROUP.partition("key = {")[0])
    assert "would have no limit" in preview(stand, text, code=2)
    assert "would have no limit" in preview(stand, f"{text}E+00", code=2)
    preview(stand, text, "--map-column", f"{title}=limit")
    preview(stand, "member,days remaining,left\nmira,3,2026-01-31")
    run(stand, "customer", "import", "-", "--ignore-column", title, stdin=text)
    preview(stand, text)


def test_a_remaining_budget_concerns_only_its_own_row(stand):
    stand.write([], more=GROUP.partition("key = {")[0])
    text = "member,limit,limit_reset,limit_remaining\nmira,20,monthly,3\nstaff,,,\n"
    assert 'no effect on access, expiry or limits: "limit_remaining"' in preview(stand, text)
    error = preview(stand, f"{text}noor,,,0", code=2)
    assert error.count("would have no limit") == 1
    assert ":4: this customer would have no limit" in error
