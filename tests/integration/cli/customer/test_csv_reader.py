"""Parsing customer CSV files in the formats that spreadsheets and editors produce."""

import csv
from io import StringIO
from itertools import product

import pytest

from rotator.services.csv_import.reader import CustomerFile, parse_customer_file
from tests.integration.cli.customer.csv_errors import parse_errors

ROWS = (
    ("member", "state", "Company", "limit", "limit_reset"),
    ("acme", "active", "Acme, Inc.; Zürich", "50,00", "monthly"),
    ("Beta.io", "suspended", 'the "best"\nof all', "unlimited", ""),
    ("n0rth+1@example.org", "", "", "", "default"),
)
SETTINGS = {
    "acme": {"state": "active", "limit": 50.0, "limit_reset": "monthly"},
    "Beta.io": {"state": "suspended", "limit": "unlimited"},
    "n0rth+1@example.org": {"limit_reset": "default"},
}


def settings(text: str | bytes) -> dict[str, dict[str, str | float]]:
    listed = parse_customer_file(text.encode() if isinstance(text, str) else text)
    assert not listed.problems
    return {name: dict(row.settings) for name, row in listed.rows.items()}


@pytest.mark.parametrize("separator", [",", ";", "\t", "|"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252", "mac-roman"])
def test_every_separator_encoding_and_line_ending_gives_the_same_customers(
    separator: str, encoding: str
) -> None:
    for end, dialect in product(("\n", "\r\n", "\r"), ("excel", "unix")):  # "unix" quotes all cells
        text = StringIO(newline="")
        csv.writer(text, dialect, delimiter=separator, lineterminator=end).writerows(ROWS)
        listed = parse_customer_file(text.getvalue().encode(encoding))
        assert {name: dict(row.settings) for name, row in listed.rows.items()} == SETTINGS
        assert listed.ignored_columns == ("Company",)
        assert [row.line for row in listed.rows.values()] == [2, 3, 5]


@pytest.mark.parametrize(
    "text",
    [
        "member,limit\nacme,20",
        "\n , \n Member , LIMIT \n\n acme , 20 \n,\n \n",
        "member,limit,,\nacme,20,,\n,,,\n",
        "sep=;\nmember;limit\nacme;20\n",
        'member, limit\nacme, "20"\n',
        "sep=|\nmember|limit\n|\nacme|20\n",
        "[Confidential] customers\nmember,limit\nacme,20\n",
        "limit,member\n20,acme\n",
        "member,limit\nacme,20\nmember,limit\n",
        "member,limit,state\nacme,20\n",
        "member\u00a0,limit\nacme\u00a0,20\u00a0\n",
    ],
)
def test_blank_lines_padding_and_empty_columns_are_ignored(text: str) -> None:
    assert settings(text) == {"acme": {"limit": 20.0}}


def test_only_customer_ids_are_case_sensitive() -> None:
    text = (
        "Member,State,Limit Reset,LIMIT,policy\nAcme,Active,Monthly,Unlimited,Standard\nacme,,,,\n"
    )
    acme = {"state": "active", "limit_reset": "monthly", "limit": "unlimited", "policy": "standard"}
    assert settings(text) == {"Acme": acme, "acme": {}}


@pytest.mark.parametrize(
    ("cell", "amount"),
    [
        ("50", 50), ("50,00", 50), ("50.5", 50.5), ("0,125", 0.125), (".5", 0.5), ("1234.567", 1234.567),
        ("$50", 50), ("$ 50.00", 50), ("50,00 $", 50), ("US$50", 50), ("50 USD", 50), ("$0", 0),
        ("1,250.00", 1250), ("1.250,00", 1250), ("1 250", 1250), ("1\u202f250,50", 1250.5),
        ("1'250.00", 1250), ("$12,500.00", 12500), ("123.456.789", 123456789),
    ],
)  # fmt: skip
def test_common_number_formats_are_parsed_as_amounts(cell: str, amount: float) -> None:
    assert settings(f"member;limit\nacme;{cell}\n") == {"acme": {"limit": amount}}


@pytest.mark.parametrize(
    ("cell", "expected_message"),
    [
        ("1.000", "can mean 1 or 1000: write 1.00 or 1000"),
        ("1.000 until 2027-02-01 then 5", "can mean 1 or 1000"),
        ("1,000", "can mean 1 or 1000: write 1.00 or 1000"),
        ("$12,500", "can mean 12.5 or 12500: write 12.50 or 12500"),
        *((cell, "limit must be a number of US dollars") for cell in (
            "€50", "5-", "(50)", "50/year", "+5/month", "unlimited/month", "1,25,000", "1.2.3", "5 0", "1E+999", "none", "nan", "\u0665\u0660", ".", "$",
        )),
    ],
)  # fmt: skip
def test_an_invalid_or_ambiguous_amount_is_rejected(cell: str, expected_message: str) -> None:
    (problem,) = parse_errors(f"member;limit\nacme;5\nbeta;{cell}\n")
    assert problem.startswith(f'3: "{cell}" in column limit: {expected_message}')


@pytest.mark.parametrize(
    ("text", "expected_message"),
    [
        ("", ["1: no column is called member: the first row must name the columns"]),
        ("acme,20\n", ["1: no column is called member"]),
        ("member,limit,Limit\nacme,1,2\n", ["1: two columns are called limit"]),
        ("member,limit\nacme,50,00\n", ["2: 3 cells in 2 columns: put cells that contain the separator in quotation marks"]),
        ("member,limit,Note\nacme,1,000,\n", ["2: 4 cells in 3 columns"]),
        ("member,limit,\nacme,50,00\n", ['2: "00" in column 3: the column has no name']),
        ("member,limit\nacme,1\nbeta,2\nacme,3\n", ['4: "acme" is already in line 2']),
        ("member,limit,limit_reset\nacme,$5/month,daily\n", ["2: the limit's period is monthly, but limit_reset is daily"]),
        ("member,plan\nacme,a until 01/03/2027 then b\n", ['2: "a until 01/03/2027 then b" in column plan: the order of day and month is ambiguous']),
        ("member,plan\nacme,a until 2027/31/01 then b\n", ['2: "a until 2027/31/01 then b" in column plan: 2027-31-01 is not a valid date']),
        ("member,limit\n,20\n", ["2: the column member is empty"]),
        ("member,state\nAcme Inc,gone\n", ['2: "Acme Inc" in column member: the id', '2: "gone" in column state:']),
        ("member\n1.23457E+15\n", ['2: "1.23457E+15" in column member: the spreadsheet shortened a number']),
        ('member,limit\n\n"acme,20\nbeta,20\n', ["3: invalid CSV: check for a missing or extra quotation mark"]),
        ("member,limit_reset,policy\nacme,yearly,x\n", ['2: "yearly" in column limit_reset: limit_reset must be']),
        ("member,limit\nacme\0,200\n", ['2: "acme\\x00" in column member: the id must have']),
    ],
)  # fmt: skip
def test_each_error_is_reported_with_its_line_number(
    text: str, expected_message: list[str]
) -> None:
    problems = parse_errors(text)
    assert len(problems) == len(expected_message)
    assert all(
        problem.startswith(start) for problem, start in zip(problems, expected_message, strict=True)
    ), problems


@pytest.mark.parametrize(
    ("title", "cell", "meant"),
    [
        ("limt", "20", "limit"),
        ("Limit ($)", "20", "limit"),
        ("Monthly limit", "$20", "limit"),
        ("Monthly limit", "$20/month", "limit"),
        ("Status", "Active", "state"),
        ("reset", "monthly", "limit_reset"),
        ("Current plan", "pro", "plan"),
        ("Land", "Deutschland", None),
        ("Start date", "2026-01-31", None),
        ("number", "20", None),
        ("limt", "", None),
    ],
)
def test_a_column_with_a_misspelled_name_is_not_ignored(
    title: str, cell: str, meant: str | None
) -> None:
    text = f"member,{title}\nacme,{cell}\n"
    if meant is not None:
        (problem,) = parse_errors(text)
        assert problem.startswith(f'1: column "{title}": did you mean {meant}?')
    else:
        assert parse_customer_file(text.encode()) == CustomerFile(
            parse_customer_file(b"member\nacme").rows, (title,) if cell else ()
        )


def test_a_similar_column_name_is_ignored_if_the_exact_column_exists() -> None:
    text = b"member,limit,old limit,limits\nacme,20,10,x\n"
    assert parse_customer_file(text).ignored_columns == ("old limit", "limits")


@pytest.mark.parametrize(
    "head", [b"PK\x03\x04\x14\x00\x06\x00", b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1"]
)
def test_an_excel_workbook_is_rejected_as_not_csv(head: bytes) -> None:
    assert parse_errors(head) == [
        "0: this is not a CSV file: open it in a spreadsheet program, and save it as CSV"
    ]


@pytest.mark.parametrize(
    ("cells", "period"),
    [("$50/month;", "monthly"), ("50,00 / Week;Weekly", "weekly"), ("$50 lifetime;", "never")],
)
def test_a_limit_can_have_its_period_as_rotator_prints_it(cells: str, period: str) -> None:
    expected = {"acme": {"limit": 50.0, "limit_reset": period}}
    assert settings(f"member;limit;limit_reset\nacme;{cells}\n") == expected


@pytest.mark.parametrize("day", ["2027-03-01", "2027/03/01", "2027-3-1", "2027.03.01"])
def test_a_date_that_begins_with_the_year_is_stored_in_iso_format(day: str) -> None:
    listed = settings(f"member,plan\nacme,a until {day} then b until 2028/1/2 then c\n")
    assert listed == {"acme": {"plan": "a until 2027-03-01 then b until 2028-01-02 then c"}}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize(
    "text", ['[\n  {\n    "member": "a"}]', '{"member": "a"}\n', '["a"]', "[]"]
)
def test_json_is_named_as_the_cause(text: str, encoding: str) -> None:
    assert parse_errors(text.encode(encoding)) == [
        "0: this is JSON, but only CSV can be imported: export the list as CSV"
    ]
