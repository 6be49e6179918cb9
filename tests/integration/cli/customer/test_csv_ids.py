"""Neither a sum row nor an id that a spreadsheet reformatted becomes a customer by accident."""

import pytest

from rotator.services.csv_import.reader import CsvLayout, parse_customer_file
from rotator.services.csv_import.workflow import resolve_ids


def resolve(rows, existing=(), *, match_ids=False, new=(), ignored=()):
    listed = parse_customer_file(
        f"course,member,limit\n{rows}".encode(), CsvLayout(ignored_rows=ignored)
    )
    return resolve_ids(listed, existing, match_ids=match_ids, confirmed_new_ids=new)


@pytest.mark.parametrize(
    ("row", "label"),
    [
        (",Total,99", "Total"),
        (",SUM,", "SUM"),
        (",Grand Total,8", "Grand Total"),
        (",Summe:,8", "Summe:"),
        ("Subtotal,,8", "Subtotal"),
        ("Total,2,8", "2"),
        (",everybody,8", "everybody"),
        (",Summa,8", "Summa"),
    ],
)
def test_a_sum_row_is_rejected_unless_ignored(row, label):
    rows = f"math,1001,3\nmath,1002,5\n{row}\n"
    (problem,) = resolve(rows).problems
    assert problem.line == 4
    assert problem.message.startswith(f'"{label}" looks like a sum row')
    listed = resolve(rows, ignored=[label])
    assert (list(listed.rows), listed.problems, listed.ignored_lines) == (
        ["1001", "1002"],
        (),
        (4,),
    )


def test_a_customer_can_be_called_total():
    assert not resolve(",total,5\n", existing=["total"]).problems
    assert not resolve(",total,5\n", new=["total"]).problems


@pytest.mark.parametrize(
    "rows", [",a,5\n,b,5\n,c,10\n", ",a,0\n,b,0\n,c,0\n,d,0\n", ",totally,5\n"]
)
def test_ordinary_rows_are_not_taken_for_a_sum(rows):
    assert not resolve(rows).problems


@pytest.mark.parametrize(
    ("name", "existing"),
    [("42", "0042"), ("0042", "42"), ("42.0", "0042"), ("0", "000"), ("AB", "ab")],
)
def test_a_reformatted_id_is_rejected_matched_or_added(name, existing):
    rows = f",{name},5\n"
    (problem,) = resolve(rows, [existing]).problems
    assert f"differs from {existing} " in problem.message
    matched, added = (
        resolve(rows, [existing], match_ids=True),
        resolve(rows, [existing], new=[name]),
    )
    assert (list(matched.rows), matched.problems) == ([existing], ())
    assert (list(added.rows), added.problems) == ([name], ())


def test_ids_that_exist_as_written_are_never_questioned():
    assert not resolve(",42,5\n,0042,6\n,420,7\n", ["42", "0042"]).problems


def test_matching_never_chooses_between_two_customers_or_two_rows():
    (problem,) = resolve(",42,5\n", ["042", "0042"], match_ids=True).problems
    assert "differs from 042, 0042" in problem.message
    assert "--match-ids" not in problem.message
    (problem,) = resolve(",42,5\n,0042,6\n", ["0042"], match_ids=True).problems
    assert problem.message == '"0042" is the same customer as in line 2'
