"""The import says all that it changes about existing keys, and reads what databases export."""

from datetime import timedelta

import pytest

from tests.support.scenarios.customers import GROUP, PLANS
from tests.support.scenarios.existing_keys import (
    IMPORT,
    hash_of,
    import_rows,
    make_key,
    record_of,
    run,
)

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
    rows = (f"acme,{make_key(stand, limit=0)},,,5", f"zeta,{trial},,suspended,5")
    output = import_rows(stand, *rows)
    assert "1 limit will be raised: acme: $0/month -> $5/month" in output
    assert f"no longer ends access: zeta: {day}" in output
    assert "billed already: zeta: $3" in output
    advised = output.split('"')[1].replace("YYYY-MM-DD", day)
    output = import_rows(stand, f"zeta,{trial},,{advised}")
    assert "billed" not in output
    assert "no longer ends access" not in output


def refuse(stand, row):
    run(stand, "run", "--once")
    before = stand.state()
    error = import_rows(stand, row, code=2)
    assert stand.state() == before
    return error


@pytest.mark.parametrize(("days", "time", "end"), [(0, "23:59", 1), (14, "00:00", 14)])
def test_a_trial_key_needs_a_row_with_an_end(stand, days, time, end):
    expiry, last = (f"{stand.times() + timedelta(days=n):%Y-%m-%d}" for n in (days, end))
    trial = make_key(stand, expires_at=f"{expiry}T{time}:00Z")
    advised = refuse(stand, f"zeta,{trial},,active").split('"')[1]
    assert advised == f"active until {last} then ended"
    import_rows(stand, f"zeta,{trial},,{advised}")
    stand.times.shift += timedelta(days=end)
    run(stand, "run", "--once")
    assert [key["disabled"] for key in stand.issued().values()] == [True]


def test_an_expiring_key_is_renewed_if_the_group_says_so(stand):
    day = f"{stand.times() + timedelta(days=14):%Y-%m-%d}"
    row = f"zeta,{make_key(stand, expires_at=f'{day}T00:00:00Z')}"
    assert "set `expires_in` in the group's `key`" in refuse(stand, row)
    stand.write([], more=GROUP.replace("key = {", 'key = { expires_in = "120d",'))
    assert f"will be renewed, so the expiry no longer ends access: zeta: {day}" in import_rows(
        stand, row
    )


@pytest.mark.parametrize(
    ("more", "cells", "field", "expected"),
    [("", ",suspended", "disabled", True), ("", ",,5", "limit", 5), (PLANS, "pro", "limit", 50)],
    ids=["suspended", "limit", "plan"],
)
def test_a_limit_of_0_is_lifted_only_by_a_row_that_says_so(stand, more, cells, field, expected):
    stand.write([], more=GROUP + more)
    key = make_key(stand, limit=0)
    assert "would lift the key's limit of $0" in refuse(stand, f"acme,{key},,active")
    import_rows(stand, f"acme,{key},{cells}")
    run(stand, "run", "--once")
    assert record_of(stand, key)[field] == expected
    import_rows(stand, f"acme,{key}")


def test_a_limit_of_0_that_stays_needs_no_cell(stand):
    stand.write([], more=GROUP.partition("key = {")[0])
    assert "inherited by each new key: acme: $0" in import_rows(
        stand, f"acme,{make_key(stand, limit=0)}"
    )


@pytest.mark.parametrize("cell", [DIGITS, LABEL])
def test_a_hash_or_a_label_shows_that_a_key_exists_but_cannot_be_taken_over(stand, cell):
    text = f"member,api_key\nacme,{cell}"
    assert "needs the whole keys" in preview(stand, text, code=2)
    assert "masked label" in preview(stand, text, "--key-column", "api_key", code=2)


@pytest.mark.parametrize(
    ("title", "digits", "code"), [("Key hash", 12, 2), ("order", 12, 0), ("email_sha256", 64, 0)]
)
def test_a_column_s_title_shows_whether_its_digits_are_a_key_s_hash(stand, title, digits, code):
    output = preview(stand, f"member,{title}\nacme,{DIGITS[:digits]}", code=code)
    assert ("needs the whole keys" in output) is bool(code)


def test_keys_that_a_list_has_only_as_hashes_are_left_to_the_operator(stand):
    run(stand, "run", "--once")
    whole, hashed = make_key(stand), make_key(stand)
    text = f"member,api_key,hash\nacme,{whole},{hash_of(whole)}\n"
    assert "ignored columns: hash" in preview(stand, text, "--key-column", "api_key")
    text += f"beta,,{hash_of(hashed)}\n"
    before = stand.state()
    error = run(stand, *IMPORT, "-", stdin=text, code=2)
    assert "add `--ignore-column hash`, and run `rotator keys disable HASH`" in error
    assert stand.state() == before
    run(stand, *IMPORT, "-", "--ignore-column", "hash", stdin=text)
    run(stand, "keys", "disable", hash_of(hashed), "--yes")
    assert [record_of(stand, key)["disabled"] for key in (whole, hashed)] == [False, True]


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
    assert "ignored columns: limit_remaining" in preview(stand, text)
    error = preview(stand, f"{text}noor,,,0", code=2)
    assert error.count("would have no limit") == 1
    assert ":4: this customer would have no limit" in error
