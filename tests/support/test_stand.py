"""A test can poll the audit trail while a daemon appends to it."""

import json

import pytest

FIRST = b'{"event":"process.start"}\n'
SECOND = '{"event":"command","reason":"Zürich"}\n'.encode()


def test_an_event_is_returned_only_once_its_line_is_complete(stand):
    for length in range(len(SECOND)):
        stand.audit.write_bytes(FIRST + SECOND[:length])
        assert stand.events() == [{"event": "process.start"}]

    stand.audit.write_bytes(FIRST + SECOND)
    assert [event["event"] for event in stand.events()] == ["process.start", "command"]


def test_a_damaged_line_is_an_error(stand):
    stand.audit.write_bytes(SECOND[:10] + b"\n" + FIRST)

    with pytest.raises(json.JSONDecodeError):
        stand.events()
