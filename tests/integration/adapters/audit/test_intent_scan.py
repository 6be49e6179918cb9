"""The search for open intents pairs lines as text, and finds what parsing every line would find."""

from copy import replace
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

import pytest

from rotator.adapters.audit import FileAuditTrail
from rotator.adapters.audit.format import parse_event
from rotator.events import Phase, Result, Resync
from tests.support.paths import ROOT
from tests.support.samples.audit_events import START, attention_event, encode_trail, intent, outcome

RELEASES = ROOT / "tests/compatibility/fixtures"
LAST_LINE = encode_trail((attention_event(),))
"""Keeps a torn line in the file, because the writer truncates one at the end."""
RESYNC = Resync(
    phase=Phase.OUTCOME, op="1/resync", result=Result.DONE, keys=1, served=1, orphans=0, foreign=0
)
CHANGE = encode_trail((intent(), outcome()))
IDLE_RUN = CHANGE + encode_trail((RESYNC,))
CRASH = encode_trail((intent("crashed/disable"),))


@pytest.fixture
def scan(path, clock):
    def scan(*lines):
        path.write_bytes(b"".join(lines) + LAST_LINE)
        trail = FileAuditTrail(path, instance="prod", clock=clock)
        try:
            return [pending.op for pending in trail.unsettled()]
        finally:
            trail.close()

    return scan


def parse_open_intents(lines):
    open_intents = {}
    for event in filter(None, map(parse_event, lines)):
        if event["phase"] == "intent":
            open_intents.setdefault(event["op"])
        else:
            open_intents.pop(event["op"], None)
    return list(open_intents)


@pytest.mark.parametrize(
    "name", sorted(str(file.relative_to(RELEASES)) for file in RELEASES.glob("*/audit*.jsonl"))
)
def test_each_releases_trail_has_the_same_open_intents(scan, name):
    lines = (RELEASES / name).read_bytes().splitlines(keepends=True)
    trails = [lines, lines[::2], lines[1::2]]  # The halves separate intents from their outcomes.
    found = [scan(*trail) for trail in trails]
    assert found == list(map(parse_open_intents, trails))
    assert any(found)


@pytest.mark.parametrize("error", [None, 'the response was {"id":{},"error":null}'])
def test_a_line_that_is_torn_at_any_byte_neither_opens_nor_closes_an_intent(scan, error):
    opening = encode_trail((intent("a/disable"),))
    closing = encode_trail((replace(outcome("a/disable", Result.FAILED), error=error),))
    assert scan(opening, closing) == []
    for length in range(len(closing) - 1):
        assert scan(opening, closing[:length], b"\n") == ["a/disable"]
    for length in range(len(opening) - 1):
        assert scan(opening[:length], b"\n") == []
        assert scan(opening[:length], b"\n", opening) == ["a/disable"]


def test_text_in_an_event_cannot_close_another_intent(scan):
    imitation = attention_event('"phase":"outcome","op":"a/disable","instance"')
    events = (intent("a/disable"), imitation, intent('b/"1"'), outcome('b/"2"'))
    assert scan(encode_trail(events)) == ["a/disable", 'b/"1"']


def test_completed_changes_are_not_parsed(scan):
    with patch("rotator.adapters.audit.writer.parse_event", wraps=parse_event) as parse:
        assert scan(encode_trail((intent(), outcome()) * 50 + (intent("a/b"),))) == ["a/b"]
    assert parse.call_count == 1


def count_bytes_read():
    """Return how many bytes this thread has read so far, according to the kernel."""
    return int(Path("/proc/thread-self/io").read_text().split()[1])


def test_the_search_reads_no_more_after_a_year_of_runs_than_after_two_weeks(scan):
    def measure(days):
        before = count_bytes_read()
        assert scan(IDLE_RUN * 96 * days, CRASH) == ["crashed/disable"]
        return count_bytes_read() - before

    assert 0 < measure(365) < 1.1 * measure(14)


@pytest.mark.parametrize(
    "later_events",
    [
        pytest.param(lambda: CHANGE * 4000, id="commands while nothing is scheduled"),
        pytest.param(lambda: (CHANGE * 20 + IDLE_RUN) * 199, id="runs that left it open"),
        pytest.param(lambda: IDLE_RUN * 600, id="frequent runs"),
    ],
)
def test_an_intent_is_found_behind_later_events_whatever_the_time(scan, clock, later_events):
    for years in (-1, 1):
        clock.time = START + timedelta(days=365 * years)
        assert scan(IDLE_RUN * 300, CRASH, later_events()) == ["crashed/disable"]
