"""Oversized CSV input is rejected before it is read completely."""

from io import BytesIO

import pytest

from rotator.services.csv_import import records
from rotator.services.csv_import.records import (
    MAX_LINES,
    InvalidCsvError,
    read_limited,
    read_records,
)


@pytest.mark.parametrize(
    ("encoding", "end"), [("utf-8", "\n"), ("utf-8", "\r"), ("utf-16", "\r\n")]
)
def test_the_line_limit_is_exact_and_reading_stops_there(encoding, end):
    def lines(count):
        return end.join(["acme,5"] * count).encode(encoding)

    assert read_limited(BytesIO(lines(MAX_LINES))) == lines(MAX_LINES)
    for count in (MAX_LINES + 1, 3 * MAX_LINES):
        stream = BytesIO(lines(count))
        with pytest.raises(InvalidCsvError, match="more than 100,000 lines"):
            read_limited(stream)
        assert stream.tell() < len(lines(2 * MAX_LINES))


def test_empty_rows_do_not_count_as_lines():
    data = b"member,limit\r\nacme,5\r\n" + b',""\r\n' * 2 * MAX_LINES
    assert read_limited(BytesIO(data)) == data


def test_a_file_without_line_breaks_is_not_read_to_its_end():
    stream = BytesIO(b"member\n" + b"a," * 1_000_000)
    with pytest.raises(InvalidCsvError, match="a line is longer than 131,072 characters"):
        read_limited(stream)
    assert stream.tell() < 300_000


def test_the_byte_limit_holds_for_a_pipe_and_needs_no_read_for_a_file(monkeypatch):
    monkeypatch.setattr(records, "MAX_BYTES", 2**20)
    data = (b"a" * 1023 + b"\n") * 4096
    for size, most_read in ((0, 2 * 2**20), (len(data), 0)):
        stream = BytesIO(data)
        with pytest.raises(InvalidCsvError, match="larger than 1 MiB"):
            read_limited(stream, size)
        assert stream.tell() <= most_read


def test_a_large_workbook_is_named_as_such():
    with pytest.raises(InvalidCsvError, match="not a CSV file"):
        read_limited(BytesIO(b"PK\x03\x04\x14\x00\x06\x00" + b"a" * 1_000_000))


def test_parsing_stops_at_the_cell_limit(monkeypatch):
    monkeypatch.setattr(records, "MAX_CELLS", 6)
    assert len(list(read_records(b"a,b\n" * 3, ()))) == 3
    with pytest.raises(InvalidCsvError, match="more than 6 cells"):
        list(read_records(b"a,b\n" * 4, ()))
