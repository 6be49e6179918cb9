"""Reading audit events from a given time on, across rotated and compressed files."""

import gzip
import lzma
from collections.abc import Callable
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from rotator.adapters.audit.reader import AuditHistory, open_audit_history
from rotator.events import Event, KeyDisable
from tests.support.samples.audit_events import START, encode_trail, outcome

EVENT_COUNT = 3000
"""The number of events: one per minute, about 1.2 MB in total."""


def events(count: int = EVENT_COUNT, first: int = 0) -> tuple[Event, ...]:
    return tuple(outcome(f"c{first + number}/disable") for number in range(count))


def ops(found: AuditHistory, **choice: float) -> list[str]:
    return [event["op"] for event in found.read_outcomes(**choice)]  # type: ignore[arg-type]


def at(number: int) -> datetime:
    """Return the timestamp of the event with this number."""
    return START + number * timedelta(minutes=1, seconds=1)


def test_the_reader_returns_exactly_the_events_since_the_given_time(path: Path) -> None:
    path.write_bytes(encode_trail(events(), minutes=1))
    for number in (0, 1, 700, 1501, EVENT_COUNT - 1):
        assert ops(open_audit_history(path, at(number))) == [
            f"c{index}/disable" for index in range(number, EVENT_COUNT)
        ]
    assert ops(open_audit_history(path, at(EVENT_COUNT))) == []
    assert ops(open_audit_history(path, START - timedelta(days=1)))[0] == "c0/disable"


def test_the_reader_seeks_to_the_start_time_instead_of_scanning_the_file(path: Path) -> None:
    data = encode_trail(events(), minutes=1)
    # These lines get future timestamps, so a reader that scanned the whole file would return them.
    damaged = data[:300_000].replace(b'"ts":"2026', b'"ts":"2099') + data[300_000:]
    path.write_bytes(damaged)
    assert ops(open_audit_history(path, at(EVENT_COUNT - 10))) == [
        f"c{index}/disable" for index in range(EVENT_COUNT - 10, EVENT_COUNT)
    ]


def test_rotated_and_compressed_files_are_read_in_order(path: Path) -> None:
    whole = encode_trail(events(30), minutes=1).splitlines(keepends=True)
    oldest, older, newest = whole[:10], whole[10:20], whole[20:]
    path.with_name("audit.jsonl.2.gz").write_bytes(gzip.compress(b"".join(oldest)))
    path.with_name("audit.jsonl-20260824").write_bytes(b"".join(older))
    path.with_name("audit.jsonl.copy").write_bytes(b"".join(older))
    path.with_name("audit.jsonl.notes").write_text("no event\n")
    path.write_bytes(b"".join(newest))
    history = open_audit_history(path, at(5))
    assert ops(history) == [f"c{index}/disable" for index in range(5, 30)]
    assert (history.oldest_event_at, history.is_complete, history.unreadable_files) == (
        at(0),
        True,
        {},
    )
    assert len(open_audit_history(path, at(25)).files) == 1
    assert ops(history, max_bytes=1) == [], "a part of a line is none"
    assert ops(history, max_bytes=len(newest[0]) * 3.5) == [
        f"c{index}/disable" for index in (27, 28, 29)
    ]


def test_torn_lines_and_lines_that_are_not_events_are_skipped(path: Path) -> None:
    lines = encode_trail(events(3)).splitlines(keepends=True)
    path.write_bytes(lines[0] + b"a log line\n" + lines[1] + lines[2][:80])
    assert ops(open_audit_history(path, START)) == ["c0/disable", "c1/disable"]


def test_outcomes_can_be_filtered_by_target(path: Path) -> None:
    other = KeyDisable(phase=outcome().phase, op="x/disable", target="x", result=outcome().result)
    path.write_bytes(encode_trail((outcome(), other)))
    assert [event["target"] for event in open_audit_history(path, START).read_outcomes({"x"})] == [
        "x"
    ]


@pytest.mark.parametrize(
    ("name", "convert"), [("audit.jsonl.1", gzip.compress), ("audit.jsonl.1.gz", bytes)]
)
def test_compression_is_recognized_by_content_and_not_by_name(path: Path, name, convert) -> None:
    path.with_name(name).write_bytes(convert(encode_trail(events(3))))
    history = open_audit_history(path, START)
    assert len(ops(history)) == 3
    assert history.unreadable_files == {}


def test_an_unrelated_compressed_file_is_not_part_of_the_trail(path: Path) -> None:
    path.with_name("audit.jsonl.sha256.gz").write_bytes(gzip.compress(b"abc  audit.jsonl\n"))
    assert open_audit_history(path, START).unreadable_files == {}


def test_files_that_cannot_be_read_are_named(path: Path) -> None:
    assert open_audit_history(path, START).unreadable_files == {}, "there is none"
    path.mkdir()
    assert open_audit_history(path, START).unreadable_files == {str(path): "Is a directory"}
    path.rmdir()
    path.write_bytes(encode_trail(events(3)))
    packed = path.with_name("audit.jsonl.1.gz")
    packed.write_bytes(b"not packed")
    history = open_audit_history(path, START)
    assert len(ops(history)) == 3
    assert list(history.unreadable_files) == [str(packed)]


@pytest.mark.parametrize(
    ("name", "convert", "cause"),
    [
        ("audit.jsonl", lambda data: data.decode().encode("utf-16"), "UTF-16"),
        ("audit.jsonl", lambda data: b"junk\n", "no audit events"),
        ("audit.jsonl.1", lambda data: data.replace(b"\n", b"\r"), "no audit events"),
        ("audit.jsonl.1", lambda data: data.replace(b'{"ts"', b'host: {"ts"'), "no audit events"),
        ("audit.jsonl.1.xz", lzma.compress, "xz"),
    ],
)
def test_a_file_of_the_trail_without_readable_events_is_named(
    path: Path, name: str, convert: Callable[[bytes], bytes], cause: str
) -> None:
    file = path.with_name(name)
    file.write_bytes(convert(encode_trail(events(3))))
    assert cause in open_audit_history(path, START).unreadable_files[str(file)]


@pytest.mark.parametrize("damage", [b"Aug 24 host: %b", b"%b junk", b"%.99b"])
def test_a_damaged_line_is_named_but_a_torn_last_line_is_not(path: Path, damage: bytes) -> None:
    first, second, third = encode_trail(events(3)).splitlines()
    path.write_bytes(b"\r\n".join([first, second, third[:80]]))
    history = open_audit_history(path, START)
    assert (len(ops(history)), history.unreadable_files) == (2, {})
    path.write_bytes(b"\n".join([first, damage % second, third, b""]))
    history = open_audit_history(path, START)
    assert list(history.read_outcomes({"another-target"})) == []
    assert "not audit events" in history.unreadable_files[str(path)]


def test_a_file_that_log_rotation_removes_is_reported_and_the_rest_is_read(path: Path) -> None:
    lines = encode_trail(events(2), minutes=1).splitlines(keepends=True)
    rotated = path.with_name("audit.jsonl.1")
    rotated.write_bytes(lines[0])
    path.write_bytes(lines[1])
    history = open_audit_history(path, START)
    rotated.unlink()
    assert ops(history, max_bytes=10_000) == ["c1/disable"]
    assert history.unreadable_files == {str(rotated): "No such file or directory"}
