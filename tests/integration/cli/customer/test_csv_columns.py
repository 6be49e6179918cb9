"""A CSV column that restricts spending or access is read or rejected, never silently ignored."""

import pytest

from rotator.services.csv_import.reader import CsvLayout, parse_customer_file
from tests.integration.cli.customer.csv_errors import parse_errors


@pytest.mark.parametrize(
    ("title", "cell", "advice"),
    [
        *((title, "5", "=limit") for title in (
            "budget", "Total Budget", "maxBudget", "maxbudget", "Spending cap", "QUOTA", "Credits", "Credit limit",
            "Max. spend ($)", "Allowance", "Guthaben", "Orçamento", "Monthly API budget", "Monatsbudget",
            "max_total_spend", "max_usd_total",
        )),
        ("Allowed spend", "$5/month", "=limit"),
        *((title, "500", "Convert it to US dollars") for title in ("limit (cents)", "Budget EUR", "Token quota")),
        ("budget", "five euros", "=limit"),
        *((title, "TRUE", "=suspended") for title in (
            "target_disabled", "Blocked?", "isBanned", "inactive", "not active", "Cancelled", "gesperrt",
            "suspension", "Churned",
        )),
        ("disabled", "false", "=suspended"),
        *((title, "no", "=active") for title in ("enabled", "is_active", "API access", "Can use API", "not blocked")),
        *((title, "2027-01-31", "active until") for title in (
            "expires", "expires_at", "Expiry date", "Valid until", "End date", "trial_end",
        )),
        ("Status", "cancelled", "suspended or ended in the column state"),
        ("Enrollment status", "withdrawn", "suspended or ended in the column state"),
        ("Access", "none", "suspended or ended in the column state"),
        ("Subscription", "Paused", "suspended or ended in the column state"),
        *((title, "24", "active until") for title in ("expires_in_hours", "ttl_hours")),
        *((f"{word}_date", "2027-01-31", "active until") for word in ("termination", "cancellation", "deactivation")),
        ("deleted_at", "2026-01-31", "suspended or ended in the column state"),
        ("Budget period", "Daily", "=limit_reset"),
        ("budget_duration", "30d", "daily, weekly or monthly in a column called limit_reset"),
    ],
)  # fmt: skip
def test_a_column_about_money_or_access_is_rejected_unless_ignored(title, cell, advice):
    text = f"member,{title}\nacme,{cell}\n"
    (message,) = parse_errors(text)
    assert message.startswith(f'1: column "{title}"')
    assert advice in message
    assert "--ignore-column" in message
    listed = parse_customer_file(text.encode(), CsvLayout(ignored_columns=[title.lower()]))
    assert (listed.problems, listed.ignored_columns) == ((), (title,))
    (message,) = parse_errors(f"member,state,plan,limit,limit_reset,{title}\nacme,,,,,{cell}\n")
    assert message.startswith(f'1: column "{title}" seems to set')


@pytest.mark.parametrize(
    ("title", "cell", "advice", "setting", "value"),
    [
        ("Billing status", "canceled", "in the column state", "state", "ended"),
        ("Course budget", "3", "--map-column 'Course budget=limit'", "limit", 3),
        ("Course budget", "3", "--map-column 'Course budget=limit'", "plan", "pro"),
        ("Course allowance (EUR)", "3", "US dollars in a column called limit", "limit", 4),
    ],
)
def test_one_word_of_a_title_counts_only_without_the_setting(title, cell, advice, setting, value):
    (message,) = parse_errors(f"member,{title}\nacme,{cell}\n")
    assert advice in message
    listed = parse_customer_file(f"member,{title},{setting}\nacme,{cell},{value}\n".encode())
    assert (listed.problems, listed.rows["acme"].settings) == ((), {setting: value})


@pytest.mark.parametrize(
    ("title", "cell"), [("daily cap", "1"), ("Status", "cancelled"), ("Budget currency", "EUR")]
)
def test_a_second_column_for_a_setting_is_rejected_without_an_offer_to_map_it(title, cell):
    (message,) = parse_errors(f"member,limit,state,{title}\nacme,5,active,{cell}\n")
    assert "--ignore-column" in message
    assert "--map-column" not in message


@pytest.mark.parametrize(
    ("title", "cell"),
    [
        ("email", "a@example.org"), ("name", "Max"), ("course", "Budgeting 101"), ("notes", "blocked in May"),
        ("Budget owner", "Ann 2"), ("cost center", "4711"), ("Credit card", "4242"), ("Credit hours", "3"),
        ("Last active", "2026-01-31"), ("Active since", "2026-01-31"), ("newsletter_enabled", "false"),
        ("Capital", "1"), ("Quotation", "17"), ("Block", "3"), ("period", "3"), ("Total Spend", "240.00"),
        ("currency", "USD"), ("Status", "enrolled"), ("budget", ""),
        ("Billing status", "active"), ("Budget review", "monthly"), ("Budget signed", "2026-01-31"),
    ],
)  # fmt: skip
def test_a_harmless_column_needs_no_flag(title, cell):
    assert parse_errors(f"member,limit,state,{title}\nacme,5,active,{cell}\n") == []
    assert parse_errors(f"member,{title}\nacme,{cell}\n") == []


@pytest.mark.parametrize(
    ("title", "cell", "setting"),
    [("Monthly limit", "5", "limit"), ("limt", "5", "limit"), ("Account status", "active", "state"),
     ("Pricing plan", "pro", "plan"), ("Reset", "daily", "limit_reset")],
)  # fmt: skip
def test_another_name_for_a_missing_setting_is_rejected(title, cell, setting):
    (message,) = parse_errors(f"member,{title}\nacme,{cell}\n")
    assert f"did you mean {setting}?" in message


@pytest.mark.parametrize(
    ("name", "states"),
    [("suspended", ["suspended", "active", None]), ("active", ["active", "suspended", None])],
)
def test_a_column_of_booleans_can_decide_the_state(name, states):
    layout = CsvLayout({"Student ID": "member", "flag": name})
    listed = parse_customer_file(b"Student ID;flag\na;Yes\nb;0\nc;\nd;maybe\n", layout)
    assert [listed.rows[member].settings.get("state") for member in "abc"] == states
    assert [problem.line for problem in listed.problems] == ([4, 5] if name == "active" else [5])


def test_a_mapped_column_cannot_compete_with_the_setting_unless_that_is_ignored():
    text = b"member,state,blocked\nacme,Texas,yes\n"
    listed = parse_customer_file(text, CsvLayout({"blocked": "suspended"}))
    assert listed.problems[0].message == "two columns are called state"
    listed = parse_customer_file(text, CsvLayout({"blocked": "suspended"}, ["state"]))
    assert (listed.problems, listed.rows["acme"].settings) == ((), {"state": "suspended"})


def test_an_empty_cell_in_a_column_of_ticks_does_not_make_a_customer_active():
    listed = parse_customer_file(b"member,Active\na,x\nb,\nc\n", CsvLayout({"Active": "active"}))
    assert [problem.line for problem in listed.problems] == [3, 4]
