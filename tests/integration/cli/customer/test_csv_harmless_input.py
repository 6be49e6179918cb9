"""Harmless columns and rows that a stricter check of an import could reject by mistake."""

import pytest

from rotator.services.csv_import.reader import parse_customer_file
from rotator.services.csv_import.workflow import resolve_ids
from tests.support.scenarios.customers import GROUP
from tests.support.stand import CALM, Stand

DESCRIPTIVE_COLUMNS = {
    "12": (
        "Active Users", "Max Users", "Max Seats", "Closed Tickets", "Blocked Requests", "Blocked",
        "Days Inactive", "Storage Limit", "Seat Limit", "Rate Limit", "API Rate Limit", "Max Tokens",
        "Sales Quota", "Marketing Budget", "Credit Score", "Credits Used", "Budget Remaining",
        "Spend this month", "Monthly Spend", "Amount", "Amount Due", "Balance", "MRR (USD)",
        "Market Cap", "Deleted Files", "Cancelled Orders",
    ),
    "false": (
        "Autopay Enabled", "2FA Enabled", "Beta Access", "Email Blocked", "Notifications Paused",
        "Ads Disabled", "Cookies Allowed", "Price Locked", "Cancel Reason Given",
    ),
    "2027-01-31": (
        "Card Expiry", "Password Expires", "Domain Expiration", "Discount Until", "Fiscal Year End",
        "Last Active", "Activated At", "Deal Closed",
    ),
    "closed": ("Ticket Status", "Deal State", "Next Action"),
    "unpaid": ("Invoice Status", "Payment Status"),
    "admin": ("Access", "Access Level", "Tier", "Support Tier", "Meal Plan", "Explanation", "Insurance Policy"),
    "monthly": ("Billing Period", "Billing Cycle", "Report Frequency"),
    "EUR": ("Currency",),
    "$49": ("Monthly", "Price", "MRR"),
    "10 GB": ("Quota", "Disk Quota"),
    "high": ("Budget",),
    "17:00": ("End time",),
    "none": ("Action",),
}  # fmt: skip
"""Titles of columns that restrict no customer, by a typical value."""


@pytest.mark.parametrize("settings", [{}, {"state": "active", "limit": "5"}, {"plan": "pro"}])
def test_a_column_about_another_subject_is_ignored_beside_any_settings(settings) -> None:
    columns = {title: cell for cell, titles in DESCRIPTIVE_COLUMNS.items() for title in titles}
    # These are suspected in a file without the setting that they may stand for.
    if "state" not in settings:
        del columns["Ticket Status"], columns["Invoice Status"], columns["Payment Status"]
    if not settings:
        del columns["Marketing Budget"]
    row = {"member": "acme", **settings, **columns}
    parsed = parse_customer_file(f"{','.join(row)}\n{','.join(row.values())}\n".encode())
    assert parsed.problems == ()
    assert parsed.ignored_columns == tuple(columns)


def test_an_import_lists_a_descriptive_column_and_suspends_the_customer(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP)
    file = stand.folder / "export.csv"
    file.write_text("member,state,Company,Max Users\nbeta,suspended,Beta,20\n")
    result = stand.call("customer", "import", str(file))
    assert result.exit_code == 0, result.output
    assert "ignored columns: Company, Max Users" in result.stdout
    assert "Max Users" not in result.stderr
    assert stand.sandbox.vault.read("customers")["data"]["beta"]["state"] == "suspended"


@pytest.mark.parametrize(
    "text",
    [
        "member,limit\nacme,5\nbeta,5\ngamma,10\ndelta,20\n",
        "member,limit\n1001,5\n1002,5\n1003,10\n1004,20\n",
        "member,limit\nacme,5\nbeta,5\nSumma,20\n",
        "member,limit\nSumma,20\n",
        "member,state,limit\nacme,active,5\nbeta,active,5\nSumma,active,10\n",
        "company,member,limit\nSoma,c-17,5\nAcme,c-18,5\n",
    ],
)
def test_a_customer_is_not_taken_for_a_sum_row(text: str) -> None:
    parsed = parse_customer_file(text.encode())
    assert resolve_ids(parsed, (), match_ids=False, confirmed_new_ids=()).problems == ()
