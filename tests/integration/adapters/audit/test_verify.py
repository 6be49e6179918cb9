"""Audit verification locates every kind of tampering, and does not mistake a crash for it."""

import gzip
import json
import os
from copy import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rotator.adapters.audit import FileAuditTrail
from rotator.adapters.audit.findings import AuditFindingKind
from rotator.adapters.audit.format import GENESIS_DIGEST, ChainPosition, encode_event, hash_line
from rotator.adapters.audit.verify import read_lines, verify_audit_trail
from rotator.events import EVENT_TYPES, Event, Result
from tests.support.clock import TickingClock
from tests.support.samples.audit_events import (
    HISTORY,
    START,
    append_after,
    attention_event,
    encode_trail,
    finding_kinds,
    intent,
    lines_of,
    outcome,
    seal,
    settled,
    verify_contents,
    verify_paths,
)

VALID = encode_trail()
LINES = lines_of(VALID)
HEAD = hash_line(LINES[-1].rstrip(b"\n"))


# --- one file ------------------------------------------------------------------------------------


def test_a_valid_trail_has_no_findings() -> None:
    report = verify_contents(VALID, heads=(HEAD,))
    assert (report.findings, report.lines) == ((), len(HISTORY))


@pytest.mark.slow
def test_an_extremely_long_line_is_truncated_and_reported_as_not_an_event(path: Path) -> None:
    path.write_bytes(VALID)
    os.truncate(path, len(VALID) + 50_000_000)
    with path.open("ab") as file:
        file.write(b"\n" + VALID)
    lines = list(read_lines(path))
    assert len(lines) == 2 * len(LINES) + 1
    assert max(map(len, lines)) == 64 * 1024
    finding = verify_audit_trail([("a", lines)]).findings[0]
    assert (finding.line, finding.detail) == (len(LINES) + 1, "this is not an event")


def test_a_trail_truncated_at_any_byte_is_torn_not_tampered_and_the_next_append_repairs_it(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)
    ends = [at for at in range(len(VALID)) if VALID[at] == ord("\n")]
    for cut in {*range(0, len(VALID), 41), *(end + near for end in ends for near in (-1, 0, 1, 2))}:
        data = VALID[:cut]
        whole = data.count(b"\n")
        report = verify_contents(data)
        without_events = cut > 0 and report.lines == 0
        assert [problem.kind for problem in report.problems] == [
            AuditFindingKind.UNREADABLE
        ] * without_events, cut
        torn = [
            finding.line for finding in report.findings if finding.kind is AuditFindingKind.TORN
        ]
        assert torn in ([], [whole + 1]), cut

        after, head = append_after(path, data, attention_event())
        recovered = verify_contents(after, heads=(head,))
        assert (recovered.problems, recovered.lines) == ((), whole + 1), cut
        assert after.startswith(b"".join(LINES[:whole])), cut


@given(offset=st.integers(0, len(VALID) - 1), byte=st.integers(0, 255))
def test_a_changed_byte_is_found_in_its_line_or_the_one_after(offset: int, byte: int) -> None:
    data = bytearray(VALID)
    data[offset] = byte
    problems = verify_contents(bytes(data), heads=(HEAD,)).problems
    if bytes(data) == VALID:
        assert problems == ()
        return
    line = VALID.count(b"\n", 0, offset) + 1
    problem_lines = {
        problem.line for problem in problems if problem.kind is not AuditFindingKind.CUT
    }
    # Only the chain head reveals a change to the last line, or to the newline before it.
    at_the_end = offset >= len(VALID) - len(LINES[-1]) - 1
    assert problem_lines & {line, line + 1} or (at_the_end and problems)


@given(st.data())
def test_a_line_that_was_removed_is_tampering(data: st.DataObject) -> None:
    index = data.draw(st.integers(0, len(LINES) - 2))
    first = verify_contents(b"".join(LINES[:index] + LINES[index + 1 :])).problems[0]
    assert (first.line, first.kind) == (index + 1, AuditFindingKind.TAMPERED)


@given(st.data())
def test_a_line_that_was_inserted_is_tampering(data: st.DataObject) -> None:
    """The line is a duplicate, a line of another trail, a chain's first line, or not an event."""
    index = data.draw(st.integers(0, len(LINES) - 1))
    other = lines_of(encode_trail((attention_event("forged"),) * 9, chain="f" * 16))
    line = data.draw(st.sampled_from([*LINES, *other, b"{}\n", b"\n", b"x\n"]))
    first = verify_contents(b"".join([*LINES[:index], line, *LINES[index:]])).problems[0]
    assert first.kind is AuditFindingKind.TAMPERED
    assert index + 1 <= first.line <= index + 2


@given(st.permutations(range(len(LINES))))
def test_lines_in_another_order_are_tampering(order: list[int]) -> None:
    problems = verify_contents(b"".join(LINES[index] for index in order)).problems
    if order == sorted(order):
        assert problems == ()
        return
    moved = next(position for position, index in enumerate(order) if position != index)
    assert (problems[0].kind, problems[0].line) == (AuditFindingKind.TAMPERED, moved + 1)


@pytest.mark.parametrize("kept", range(len(LINES)))
def test_truncation_at_the_end_is_detected_if_the_head_is_known(kept: int) -> None:
    data = b"".join(LINES[:kept])
    assert verify_contents(data).problems == ()
    assert [problem.kind for problem in verify_contents(data, heads=(HEAD,)).problems] == [
        AuditFindingKind.CUT
    ]


def test_the_digest_of_any_line_is_accepted_as_an_expected_head() -> None:
    heads = tuple(hash_line(line.rstrip(b"\n")) for line in LINES)
    assert verify_contents(VALID, heads=(GENESIS_DIGEST, *heads)).findings == ()
    assert finding_kinds(verify_contents(VALID, heads=(*heads, "ab" * 32))) == [
        ("a:0", AuditFindingKind.CUT)
    ]
    assert finding_kinds(verify_contents(heads=heads[:1])) == [(":0", AuditFindingKind.CUT)]


# --- a torn line that 0.1.0 sealed ------------------------------------------------------------


def sealed(torn: bytes, above: bytes | None = None) -> bytes:
    """Return a trail with a torn line, its seal and one more event.

    If `above` is given, it replaces the torn line but the seal stays the same.
    """
    *before, closing, last = lines_of(encode_trail((*HISTORY, seal(torn), attention_event())))
    return b"".join((*before, torn + b"\n" if above is None else above, closing, last))


CUT_SHORT = LINES[1][:118]
SEALED = sealed(CUT_SHORT)
TORN_LINE = len(HISTORY) + 1


@pytest.mark.parametrize(
    "torn",
    [CUT_SHORT, b"", b"\0" * 90, CUT_SHORT + b"\n" + LINES[2][:70], b"\n\n"],
    ids=["cut", "empty", "zeros", "twice", "newlines"],
)
def test_a_line_that_the_first_release_sealed_is_torn_and_not_tampered(torn: bytes) -> None:
    report = verify_contents(sealed(torn))
    assert finding_kinds(report) == [(f"a:{TORN_LINE}", AuditFindingKind.TORN)]
    assert report.lines == len(HISTORY) + 2


def test_a_whole_event_that_only_lacked_its_newline_may_be_sealed() -> None:
    assert verify_contents(sealed(LINES[-1][:-1], above=b"")).findings == ()


@pytest.mark.slow
def test_every_byte_of_a_sealed_line_and_its_seal_is_protected() -> None:
    last = lines_of(SEALED)[-1]
    for offset in range(len(b"".join(LINES)), len(SEALED) - len(last)):
        data = bytearray(SEALED)
        data[offset] ^= 1
        assert verify_contents(bytes(data), heads=(hash_line(last[:-1]),)).problems, offset


@pytest.mark.parametrize(
    "above",
    [
        b"",
        CUT_SHORT + b"x\n",
        CUT_SHORT + b"\nx\n",
        b"x\n" + CUT_SHORT + b"\n",
        CUT_SHORT + b"\n" + CUT_SHORT + b"\n",
        LINES[2],
    ],
    ids=["removed", "longer", "inserted below", "inserted above", "twice", "another event"],
)
def test_a_seal_covers_only_what_it_sealed(above: bytes) -> None:
    problems = verify_contents(sealed(CUT_SHORT, above)).problems
    assert {problem.kind for problem in problems} == {AuditFindingKind.TAMPERED}
    assert TORN_LINE <= problems[0].line <= TORN_LINE + 1


@pytest.mark.parametrize("line", range(len(LINES)))
def test_an_event_truncated_under_a_forged_seal_is_detected(line: int) -> None:
    """The next line reveals the loss. For the last event, the head stored in Vault does."""
    events = (*HISTORY[:line], seal(CUT_SHORT))
    *before, forged = lines_of(encode_trail(events))
    data = b"".join((*before, CUT_SHORT + b"\n", forged, *LINES[line + 1 :]))
    (first, *_) = verify_contents(data, heads=(HEAD,)).problems
    assert first.kind is (
        AuditFindingKind.CUT if line == len(LINES) - 1 else AuditFindingKind.TAMPERED
    )


# --- several files -------------------------------------------------------------------------------


def rotated(folder: Path, *parts: tuple[Event, ...], forget: bool = False) -> list[Path]:
    """Write one trail with a log rotation after each part, and return its files, oldest first."""
    path = folder / "audit.jsonl"
    clock = TickingClock()
    trail = FileAuditTrail(path, instance="prod", clock=clock)
    for number, events in enumerate(parts):
        for event in events:
            trail.append(event)
        path.rename(folder / f"audit.{number}")
        if forget:
            trail.close()
            trail = FileAuditTrail(path, instance="prod", clock=clock)
    return [folder / f"audit.{number}" for number in range(len(parts))]


def test_files_are_linked_in_whatever_order_they_are_given(tmp_path: Path) -> None:
    files = rotated(
        tmp_path, (attention_event(),) * 2, (attention_event(),), (attention_event(),) * 3
    )
    for order in ((0, 1, 2), (2, 0, 1), (2, 1, 0)):
        assert verify_paths(*(files[index] for index in order)).findings == ()
    assert verify_contents(b"".join(path.read_bytes() for path in files)).findings == ()
    assert verify_contents(b"".join(path.read_bytes() for path in reversed(files))).problems


def test_a_missing_file_is_a_gap_but_the_oldest_may_be_gone(tmp_path: Path) -> None:
    first, second, third = rotated(
        tmp_path, (attention_event(),), (attention_event(),), (attention_event(),)
    )
    assert finding_kinds(verify_paths(third, second)) == [("b:1", AuditFindingKind.EARLIER)]
    assert finding_kinds(verify_paths(third, first)) == [("a:1", AuditFindingKind.GAP)]


def test_truncation_of_an_older_file_is_reported_as_a_gap_in_the_next(tmp_path: Path) -> None:
    first, second = rotated(tmp_path, (attention_event(),) * 3, (attention_event(),))
    first.write_bytes(b"".join(lines_of(first.read_bytes())[:-1]))
    assert finding_kinds(verify_paths(first, second)) == [("b:1", AuditFindingKind.GAP)]


def test_a_process_that_did_not_see_the_old_file_starts_a_new_chain(tmp_path: Path) -> None:
    files = rotated(tmp_path, (attention_event(),), (attention_event(),), forget=True)
    assert verify_paths(*files).findings == ()


def test_two_files_that_continue_from_the_same_line_are_detected(tmp_path: Path) -> None:
    path = tmp_path / "audit.jsonl"
    true, forged = (FileAuditTrail(path, instance="prod", clock=TickingClock()) for _ in range(2))
    true.append(attention_event())
    for number, trail in enumerate((true, forged)):
        path.rename(tmp_path / f"audit.{number}")
        trail.append(attention_event())
    path.rename(tmp_path / "audit.2")
    (tmp_path / "audit.1").rename(path)  # `forged` has never seen this file.
    report = verify_paths(tmp_path / "audit.0", path, tmp_path / "audit.2")
    assert "continues from the same line" in report.problems[0].detail


def test_a_copy_of_a_file_is_noticed() -> None:
    assert finding_kinds(verify_contents(VALID, VALID)) == [("b:1", AuditFindingKind.TAMPERED)]


def test_compressed_files_are_verified_too(tmp_path: Path) -> None:
    packed = tmp_path / "audit.jsonl.1.gz"
    packed.write_bytes(gzip.compress(VALID))
    plain = tmp_path / "audit.jsonl"
    plain.write_bytes(encode_trail((replace(attention_event(), op="x"),), "d" * 16))
    report = verify_audit_trail([(str(path), read_lines(path)) for path in (plain, packed)])
    assert (report.findings, report.lines) == ((), len(HISTORY) + 1)


# --- intents and outcomes ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("events", "found"),
    [
        ((intent(),), [("a:1", AuditFindingKind.OPEN)]),
        ((intent(), outcome(), intent()), [("a:3", AuditFindingKind.OPEN)]),
        ((intent(), outcome(), intent(), outcome()), []),
        ((intent(), attention_event(), attention_event()), [("a:1", AuditFindingKind.OPEN)]),
        (
            (intent(), attention_event(), attention_event(), attention_event()),
            [("a:1", AuditFindingKind.UNPAIRED)],
        ),
        ((intent(), attention_event(), attention_event(), attention_event(), settled()), []),
        ((intent(), outcome(result=Result.UNKNOWN), settled(result=Result.FOUND), settled()), []),
        ((attention_event(), outcome()), [("a:2", AuditFindingKind.UNPAIRED)]),
        ((outcome(), intent(), outcome()), [("a:1", AuditFindingKind.UNPAIRED)]),
        ((attention_event(), settled("elsewhere/mint")), []),
    ],
)
def test_a_change_has_an_intent_and_then_an_outcome(
    events: tuple[Event, ...], found: list[tuple[str, AuditFindingKind]]
) -> None:
    assert finding_kinds(verify_contents(encode_trail(events, minutes=20))) == found


def test_the_outcome_may_be_in_another_file(tmp_path: Path) -> None:
    files = rotated(tmp_path, (attention_event(), intent()), (outcome(), attention_event()))
    for order in (files, files[::-1]):
        assert verify_paths(*order).findings == ()
    assert finding_kinds(verify_paths(files[0])) == [("a:2", AuditFindingKind.OPEN)]
    assert finding_kinds(verify_paths(files[1])) == [("a:1", AuditFindingKind.EARLIER)]


def test_another_process_may_settle_a_change_in_a_trail_of_its_own() -> None:
    first = encode_trail((attention_event(), attention_event(), intent("c1/x")), "a" * 16)
    other = encode_trail((attention_event(), settled("c1/x")), "b" * 16)
    for order in ((first, other), (other, first)):
        assert verify_contents(*order, recording=True).findings == ()


def test_an_open_intent_in_a_stdout_recording_is_not_a_problem() -> None:
    assert finding_kinds(
        verify_contents(encode_trail((intent(), attention_event()), minutes=61), recording=True)
    ) == [("a:1", AuditFindingKind.OPEN)]


# --- events --------------------------------------------------------------------------------------


def chained(payload: bytes) -> bytes:
    """Return three correctly chained lines, of which the second is `payload`."""
    first, position = encode_event(
        attention_event(),
        ChainPosition("4be1c0de4be1c0de", 0, GENESIS_DIGEST),
        at=START,
        instance="prod",
    )
    line = payload.replace(b"$PREV", position.head.encode())
    last, _ = encode_event(
        attention_event(),
        ChainPosition(position.chain, 2, hash_line(line)),
        at=START,
        instance="prod",
    )
    return b"\n".join((first, line, last, b""))


PAYLOAD, _ = encode_event(
    intent(), ChainPosition("4be1c0de4be1c0de", 1, "$PREV"), at=START, instance="prod"
)


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        (b"key.disable", b"key.forge", "unknown event 'key.forge'"),
        (b"key.disable", b"\\u001b[2J\\n", "unknown event"),
        (b'"reason":"quiet",', b"", "'reason': Field required"),
        (b'"error":null', b'"error":null,"more\\u001b":1', "Extra inputs are not permitted"),
        (b'"phase":"intent"', b'"phase":"maybe"', "'phase'"),
        (b'"result":null', b'"result":"done"', "an intent must have no"),
        (b'"error":null', b'"error":"x"', "an intent must have no"),
        (b'"phase":"intent"', b'"phase":"outcome"', "an outcome must have a result"),
        (b'"target":"billing-api"', b'"target":7', "'target'"),
        (b'"seq":', b'"seq": ', "not in the canonical form"),
        (b'"reason":"quiet"', b'"reason":"a","reason":"quiet"', "not in the canonical form"),
        (b'"result":null,"error":null', b'"error":null,"result":null', "not in the canonical form"),
    ],
)
def test_an_event_that_violates_the_schema_is_reported_as_invalid(
    old: bytes, new: bytes, said: str
) -> None:
    assert verify_contents(chained(PAYLOAD)).problems == ()
    (problem,) = verify_contents(chained(PAYLOAD.replace(old, new))).problems
    assert (problem.kind, problem.line) == (AuditFindingKind.INVALID, 2)
    assert said in problem.detail
    assert str(problem).isprintable()


anything: st.SearchStrategy[object] = (
    st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.just([{}])
)


@pytest.mark.slow
@given(
    st.lists(
        st.binary(max_size=20)
        | st.fixed_dictionaries(
            {
                "ts": st.text() | st.just("2026-08-24T03:00:00Z"),
                "chain": st.sampled_from("ab"),
                "seq": st.integers(-1, 3),
                "prev": st.sampled_from([GENESIS_DIGEST, "", "x"]),
                "event": st.sampled_from([event.name for event in EVENT_TYPES])
                | st.text(max_size=5),
            },
            optional=dict.fromkeys(("phase", "op", "result", "target", "detail"), anything),
        ).map(lambda record: json.dumps(record).encode()),
        max_size=5,
    ),
    st.booleans(),
)
def test_arbitrary_file_content_does_not_crash_verification(
    lines: list[bytes], recording: bool
) -> None:
    report = verify_contents(b"\n".join(lines), heads=("ab" * 32,), recording=recording)
    assert report.problems
    assert all(str(finding).isascii() and str(finding).isprintable() for finding in report.findings)
    json.dumps(report.to_json(), allow_nan=False)


def test_a_file_that_is_not_a_trail_does_not_pass_for_a_torn_one() -> None:
    assert verify_contents(b'instance = "prod"\n').problems


def test_a_new_file_with_only_a_torn_line_passes_next_to_the_files_before_it() -> None:
    assert finding_kinds(verify_contents(VALID, CUT_SHORT)) == [("b:1", AuditFindingKind.TORN)]
    assert finding_kinds(verify_contents(VALID, b"junk\n")) == [
        ("b:0", AuditFindingKind.UNREADABLE)
    ]
    assert finding_kinds(verify_contents(VALID, b"a log without events\n", recording=True)) == []


def test_findings_are_in_the_order_of_files_and_lines() -> None:
    bad = VALID.replace(b"quiet", b"other", 1)
    other = encode_trail((attention_event(),) * 2, "c" * 16) + b"junk\n"
    report = verify_contents(bad, other, heads=("ab" * 32,))
    assert finding_kinds(report) == [
        ("a:3", AuditFindingKind.TAMPERED),
        ("b:0", AuditFindingKind.CUT),
        ("b:3", AuditFindingKind.TAMPERED),
    ]
    document = report.to_json()
    assert document["problems"][0] == {
        "file": "a",
        "line": 3,
        "kind": "tampered",
        "detail": "this line or the one before it was changed",
    }
    assert document == json.loads(json.dumps(document))
