"""Damaged events at the end of an audit file are saved or kept, and fail the verification."""

import json
import stat
from datetime import UTC, datetime
from pathlib import Path

import pytest

from rotator.adapters.audit import FileAuditTrail
from rotator.adapters.audit.findings import AuditFindingKind
from rotator.adapters.audit.format import hash_line
from rotator.adapters.audit.reader import open_audit_history
from tests.support.command_line import run_cli
from tests.support.samples.audit_events import (
    attention_event,
    encode_trail,
    finding_kinds,
    lines_of,
    verify_paths,
)

FIRST, SECOND, THIRD = lines_of(encode_trail([attention_event()] * 3))


def damage(events: bytes) -> bytes:
    return events.replace(b'"seq":', b'"seq"')


DAMAGED_ENDS = pytest.mark.parametrize(
    ("damaged", "partial"),
    [
        pytest.param(damage(SECOND + THIRD), b"", id="two events"),
        pytest.param(damage(SECOND).rstrip(), b"", id="no newline"),
        pytest.param(damage(SECOND), THIRD[:90], id="before a partial event"),
        pytest.param(damage(SECOND), THIRD.rstrip(), id="before an unconfirmed event"),
        pytest.param(damage(SECOND), bytes(100), id="before zero bytes"),
        pytest.param(b"a note\n" + SECOND[40:], b"", id="no beginning"),
    ],
)


def list_copies(path: Path) -> list[Path]:
    return [file for file in path.parent.iterdir() if file != path]


def find_problems(*arguments: object) -> list[dict]:
    result = run_cli(*arguments, "--json")
    problems = json.loads(result.stdout)["problems"]
    assert result.exit_code == (1 if problems else 0)
    return problems


@DAMAGED_ENDS
def test_damaged_events_are_saved_privately_before_they_are_cut(trail, path, damaged, partial):
    path.write_bytes(FIRST + damaged + partial)
    trail.append(attention_event())
    (copy,) = list_copies(path)
    assert copy.read_bytes() == damaged
    assert stat.S_IMODE(copy.stat().st_mode) == 0o600
    report = verify_paths(path)
    assert (report.findings, report.lines) == ((), 2)


@pytest.mark.parametrize("end", [SECOND[:90], SECOND.rstrip(), bytes(100), b"\n", b"a note\n"])
def test_the_remains_of_a_crash_and_stray_lines_leave_no_copy(trail, path, end):
    path.write_bytes(FIRST + end)
    trail.append(attention_event())
    assert list_copies(path) == []
    assert find_problems("audit", "verify", path) == []


@DAMAGED_ENDS
def test_damaged_events_that_cannot_be_saved_stay_and_the_chain_continues(
    tmp_path, clock, damaged, partial
):
    # Unlike a directory's mode, a name that is too long keeps root from creating the copy too.
    path = tmp_path / ("a" * 250)
    path.write_bytes(FIRST + damaged + partial)
    first, second = (FileAuditTrail(path, instance="prod", clock=clock) for _ in range(2))
    first.check()
    second.append(attention_event())
    first.append(attention_event())
    assert path.read_bytes().startswith(FIRST + damaged.rstrip() + b'\n{"ts"')
    report = verify_paths(path)
    assert (report.lines, len(report.chains)) == (3, 1)
    assert [kind for _, kind in finding_kinds(report)] == [AuditFindingKind.TAMPERED]
    assert list_copies(path) == []


def test_a_file_that_was_moved_away_keeps_its_damaged_events(trail, path):
    content = FIRST + damage(SECOND).rstrip()
    path.write_bytes(content)
    moved = path.rename(path.with_name("evidence"))
    trail.append(attention_event())
    assert (list_copies(path), moved.read_bytes()) == ([moved], content)
    assert json.loads(path.read_bytes())["prev"] == hash_line(FIRST.rstrip())


def test_later_damage_gets_a_copy_of_its_own(trail, path):
    for event in (SECOND, THIRD):
        path.write_bytes(FIRST + damage(event))
        trail.check()
    assert {copy.read_bytes() for copy in list_copies(path)} == {damage(SECOND), damage(THIRD)}


@pytest.mark.parametrize("names", ["configured", "the audit file", "all files"])
def test_the_verification_fails_until_the_copy_is_moved_away_and_says_so(stand, clock, names):
    stand.audit.write_bytes(FIRST + damage(SECOND))
    FileAuditTrail(stand.audit, instance="prod", clock=clock).append(attention_event())

    def verify() -> list[dict]:
        pattern = {"configured": "none", "the audit file": "audit.jsonl"}.get(names, "audit.jsonl*")
        return find_problems("--config", stand.path, "audit", "verify", *stand.folder.glob(pattern))

    (copy,) = stand.folder.glob("audit.jsonl.damaged-*")
    (problem,) = verify()
    assert (problem["file"], problem["kind"]) == (str(copy), "unreadable")
    assert "until you move it to another directory" in problem["detail"]
    (stand.folder / "incident").mkdir()
    copy.rename(stand.folder / "incident" / copy.name)
    assert verify() == []


def test_the_history_names_the_copy_and_reads_the_other_events(trail, path):
    path.write_bytes(FIRST + damage(SECOND))
    trail.append(attention_event())
    history = open_audit_history(path, datetime.fromtimestamp(0, UTC))
    assert len(list(history.read_outcomes())) == 2
    assert "damaged events" in history.unreadable_files[str(*list_copies(path))]
