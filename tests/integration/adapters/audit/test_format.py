"""Encoding of audit events: one canonical line each, with text escaped and secrets redacted."""

import json
import math
from copy import replace
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rotator.adapters.audit import FileAuditTrail
from rotator.adapters.audit.format import (
    MAX_LINE_BYTES,
    ChainPosition,
    dump_canonical_json,
    encode_event,
    hash_line,
    parse_event,
)
from rotator.errors import AuditUnavailableError
from rotator.events import Event, TargetAttention
from tests.support.samples.audit_events import CREATE, START, attention_event, intent

POSITION = ChainPosition("4be1c0de4be1c0de", 6, "ab" * 32)


def line(event: Event) -> bytes:
    return encode_event(event, POSITION, at=START, instance="prod")[0]


def test_a_line_has_its_keys_in_a_fixed_order_and_no_spaces() -> None:
    encoded, position = encode_event(CREATE, POSITION, at=START, instance="prod")
    assert encoded.decode() == (
        '{"ts":"2026-08-24T03:00:00.000000Z","chain":"4be1c0de4be1c0de","seq":7,'
        f'"prev":"{"ab" * 32}","event":"key.create","phase":"intent","op":"7c1e/mint",'
        '"instance":"prod","target":"billing-api","reason":"due","key_hash":null,'
        '"key_name":"rotator prod 5d0f billing-api 7c1e","limit":12.5,"limit_reset":"monthly",'
        '"expires_at":"2026-10-23T03:00:00.000000Z","workspace_id":null,"result":null,"error":null}'
    )
    assert position == ChainPosition("4be1c0de4be1c0de", 7, hash_line(encoded))


def test_timestamps_are_written_in_utc() -> None:
    at = datetime(2026, 1, 1, 1, tzinfo=timezone(timedelta(hours=2)))
    expires = json.loads(line(replace(CREATE, expires_at=at)))["expires_at"]
    assert expires == "2025-12-31T23:00:00.000000Z"


@pytest.mark.slow
@given(st.text(), st.text())
def test_untrusted_text_cannot_inject_newlines_or_control_characters(
    detail: str, error: str
) -> None:
    written = line(replace(attention_event(detail), error=error))
    assert all(0x20 <= byte < 0x7F for byte in written)
    record = parse_event(written)
    assert record is not None
    assert dump_canonical_json(record) == written


@given(st.text(max_size=4), st.text(max_size=4), st.integers(1, 5000))
def test_a_line_always_fits_into_one_atomic_pipe_write(detail: str, error: str, times: int) -> None:
    event = replace(
        attention_event(detail * times), error=error * times, target="\N{GRINNING FACE}" * 128
    )
    written = line(event)
    assert len(written) <= MAX_LINE_BYTES
    assert parse_event(written) is not None


def test_a_long_field_is_truncated_and_other_fields_are_kept() -> None:
    record = json.loads(line(replace(attention_event("x" * 5000), key_hash="1f" * 32)))
    assert record["detail"].endswith("x\N{HORIZONTAL ELLIPSIS}")
    assert record["key_hash"] == "1f" * 32


@pytest.mark.parametrize(
    "plaintext",
    [
        "sk-or-v1-" + "5e" * 32,
        "hvs.CAESIJ8-example_token-0123456789abcdef",
        "s.Zx81QmNvb3kGp0aRt5LwYc2d",
        "Bearer abcDEF123456",
    ],
)
@pytest.mark.parametrize("before", ["", "\n", *("x" * size for size in range(3000, 3100, 9))])
def test_plaintext_secrets_in_any_text_field_are_redacted(plaintext: str, before: str) -> None:
    event = replace(attention_event(f"{before} {plaintext}"), error=plaintext, op=plaintext)
    written = line(event)
    assert plaintext[9:].encode() not in written
    assert parse_event(written) is not None


def test_hashes_stay_readable() -> None:
    assert b"1f" * 32 in line(intent())


@pytest.mark.parametrize(
    "bad",
    [
        replace(CREATE, limit=math.nan),
        replace(CREATE, limit=math.inf),
        replace(CREATE, expires_at=datetime(2026, 1, 1)),  # noqa: DTZ001
        TargetAttention(
            **{f: getattr(attention_event(), f) for f in ("phase", "op")}, detail=b"bytes"
        ),  # type: ignore[arg-type]
    ],
)
def test_an_event_that_cannot_be_encoded_fails_and_leaves_the_file_unchanged(
    bad: Event, trail: FileAuditTrail, path: Path
) -> None:
    trail.append(attention_event())
    before = path.read_bytes()
    with pytest.raises(AuditUnavailableError, match="cannot write"):
        trail.append(bad)
    assert path.read_bytes() == before


@pytest.mark.parametrize(
    "junk",
    [b"", b"{}", b"null", b"[]", b"\x00\x00", b'{"seq":1}', b"\xff", b"[" * 100_000, b"1" * 9999],
)
def test_parse_event_returns_none_for_invalid_input(junk: bytes) -> None:
    assert parse_event(junk) is None
