"""Rows above the header of an imported file."""

import pytest

from rotator.services.csv_import.reader import CsvLayout, parse_customer_file
from tests.integration.cli.customer.csv_errors import parse_errors


@pytest.mark.parametrize(
    ("text", "title_lines"),
    [
        ("Customers\nmember,plan\nacme,pro", (1,)),
        ("Customers, all plans;\n;\nExported today;\nMember;Plan\nacme;pro", (1, 3)),
        ("Plan\nmember\tplan\nacme\tpro", (1,)),
        ("Our customers\nmember\nacme", (1,)),
    ],
)
def test_title_rows_are_skipped_and_reported(text, title_lines):
    parsed = parse_customer_file(text.encode())
    assert (list(parsed.rows), parsed.ignored_lines, parsed.problems) == (["acme"], title_lines, ())
    assert parsed.rows["acme"].line == len(text.splitlines())


def test_the_header_is_recognized_by_a_mapped_title():
    parsed = parse_customer_file(b"Report\nid;name\nacme;Acme", CsvLayout({"id": "member"}))
    assert list(parsed.rows) == ["acme"]


@pytest.mark.parametrize("text", ["id,role\nann,member\nbob,admin", "acme\nmember\nzed"])
def test_a_row_among_the_customers_is_not_taken_for_the_header(text):
    (error,) = parse_errors(text)
    assert error.startswith("1: no column is called member")
