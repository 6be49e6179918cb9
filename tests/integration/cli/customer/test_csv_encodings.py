"""A customer list means the same in every encoding, also if the encoding is misjudged."""

import codecs
import re
from hashlib import sha256
from io import BytesIO

import pytest

from rotator.services.csv_import.reader import parse_customer_file
from rotator.services.csv_import.records import read_limited, read_records
from tests.integration.cli.customer.csv_errors import parse_errors

HASHES = "".join(f"c{n},{sha256(bytes(n)).hexdigest()},20\n" for n in range(3))
TEXTS = {
    "mostly noise": f"member,hash,Budget €\n{HASHES}",
    "names another charset": "member,type,Gekündigt\nana,text/html; charset=windows-1252,true\n",
}


@pytest.mark.parametrize("name", TEXTS)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_unicode_is_never_taken_for_a_code_page(name: str, encoding: str) -> None:
    header = next(read_records(TEXTS[name].encode(encoding), {"member"}))
    assert header.cells[-1] in ("Budget €", "Gekündigt")


@pytest.mark.parametrize(
    ("encoding", "name"),
    [
        ("cp1250", "Šťastný Ľubomír"),
        ("cp1251", "Иван Петров"),
        ("cp932", "株式会社　山田ソフト"),
        ("gbk", "北京科技"),
        ("cp1252", "ÄÖÜ ÉÈ"),
        ("utf-16", "x" + "🙂" * 9000),
    ],
    ids=lambda value: value[:9],
)
def test_ids_and_amounts_are_read_beside_names_in_any_script(encoding: str, name: str) -> None:
    text = "member;limit;name\r\n" + "".join(f"c{n};5;{name}\r\n" for n in range(3))
    data = read_limited(BytesIO(text.encode(encoding)))
    assert parse_customer_file(data) == parse_customer_file(text.encode())


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le"])
def test_utf16_needs_a_byte_order_mark(encoding: str) -> None:
    text = '"member","limit"\r\n"ana","5"\r\n'
    (problem,) = parse_errors(text.encode(encoding))
    assert "lacks a byte order mark: save the list as CSV in UTF-8" in problem
    assert parse_customer_file(text.encode()).rows["ana"].settings == {"limit": 5}
    assert parse_customer_file(f"\ufeff{text}".encode(encoding)) == parse_customer_file(
        text.encode()
    )


def with_appended_row(text: str) -> bytes:
    return text.encode("utf-8-sig") + "zoe;José;\r\n".encode("cp1252")


@pytest.mark.parametrize(
    ("title", "cell", "subject"),
    [
        ("Gekündigt", "true", "access"),
        ("Désactivé", "oui", "access"),
        ("Membership", "gekündigt", "access"),
        ("Gültig bis", "2030-01-01", "an expiry date"),
        ("Orçamento", "20", "a spending limit"),
        ("Budget", "20 £", "a spending limit"),
    ],
)
def test_a_garbled_column_still_stops_the_import(title: str, cell: str, subject: str) -> None:
    text = f"member;Name;{title}\r\nana;Ana Müller;{cell}\r\n"
    for data in (text.encode("mac-roman"), text.encode("cp850"), with_appended_row(text)):
        (problem,) = parse_errors(data)
        assert f"seems to set {subject}," in problem


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("utf-8", "member;Budget €\r\nc0;20\r\n"),
        ("utf-8", "member,Prénom\r\n7,€5\r\n"),
        ("utf-8", "member;Имя\r\nA_b-9;—\r\n"),
        ("cp1252", "member;fee\n7;€5\n"),
        ("cp1252", "member\t°C\r\n7\t50\xa0$\r\n7\t$50/month\r\nA_b-9\t€5\r\n"),
        ("utf-16", "member;fee\n7;5\n"),
    ],
)
def test_a_list_that_is_too_short_for_statistics_is_read_exactly(encoding: str, text: str) -> None:
    records = read_records(text.encode(encoding), {"member"})
    assert [cells for _, cells in records] == [re.split("[,;\t]", row) for row in text.splitlines()]


@pytest.mark.parametrize("title", ["Größe", "Prénom", "存储 quota"])
def test_a_harmless_column_with_such_letters_is_ignored(title: str) -> None:
    listed = parse_customer_file(f"member;{title}\nana;20\n".encode())
    assert (listed.problems, listed.ignored_columns) == ((), (title,))


def test_a_marked_file_with_a_row_in_another_encoding_is_read() -> None:
    listed = parse_customer_file(with_appended_row("member;Name;limit\r\nana;Müller;5\r\n"))
    assert (listed.problems, list(listed.rows)) == ((), ["ana", "zoe"])


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_joined_exports_are_one_list(encoding: str) -> None:
    parts = [f'"member","limit"\r\n{name},5\r\n'.encode(encoding) for name in ("ana", "bo")]
    listed = parse_customer_file(b"".join(parts))
    assert (listed.problems, list(listed.rows)) == ((), ["ana", "bo"])


def test_a_mark_inside_a_line_does_not_join_two_ids() -> None:
    (problem,) = parse_errors(b"member\nana" + codecs.BOM_UTF8 + b"member\nbo\n")
    assert problem.startswith("2: ")
