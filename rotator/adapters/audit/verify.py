"""Verifies audit files. ``docs/audit.md`` says what a clean verdict proves."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from pathlib import Path
from types import MappingProxyType
from typing import Any

from rotator.adapters.audit.decoding import decode_lines
from rotator.adapters.audit.event_extraction import AuditFileExtractor, RecordingExtractor
from rotator.adapters.audit.findings import INFORMATIONAL_KINDS, AuditFinding, AuditFindingKind
from rotator.adapters.audit.format import GENESIS_DIGEST, ChainPosition, hash_line, open_audit_file
from rotator.adapters.audit.schema import find_schema_violation
from rotator.events import EVENT_TYPES, Phase, Result, StepSettled

MAX_OPEN_INTENT_AGE = timedelta(hours=1)
"""How long before the end of the trail an intent may be without an outcome."""

_MAX_CLOCK_SKEW = timedelta(minutes=5)
"""How far Vault's clock and the trail's may differ."""

_PAIRED_EVENTS = {event.name for event in EVENT_TYPES if event.is_step} | {StepSettled.name}
_RECOVERY_RESULTS = {Result.FOUND, Result.NOT_FOUND, Result.INTERRUPTED}


@dataclass(slots=True)
class ChainSegment:
    """A chain as far as it is in one file.

    Attributes:
        line: where in the file it begins.
        seq: the number of that line.
        prev: the digest that it names.
        since: the time of its first line.
        until: the time of its last line.
        last: how far it got.
    """

    file: str
    line: int
    seq: int
    prev: str
    since: datetime
    until: datetime
    last: ChainPosition


@dataclass(frozen=True, slots=True)
class VerificationReport:
    """The verdict on one trail.

    Attributes:
        lines: how many events there are.
        chains: the chains, oldest first.
        findings: what was found, in the order of files and lines.
    """

    lines: int
    chains: tuple[ChainSegment, ...]
    findings: tuple[AuditFinding, ...]

    @property
    def problems(self) -> tuple[AuditFinding, ...]:
        """What should not be."""
        return tuple(each for each in self.findings if each.kind not in INFORMATIONAL_KINDS)

    def to_json(self) -> dict[str, Any]:
        """Return the report as JSON values."""
        return {
            "ok": not self.problems,
            "lines": self.lines,
            "chains": [
                {
                    "file": chain.file,
                    "chain": chain.last.chain,
                    "seq": chain.last.seq,
                    "head": chain.last.head,
                }
                for chain in self.chains
            ],
            "problems": [each.to_json() for each in self.problems],
            "notes": [each.to_json() for each in self.findings if each.kind in INFORMATIONAL_KINDS],
        }


def read_lines(path: Path) -> Iterator[bytes]:
    """Give the lines of a file with their newlines. A file that ends in ``.gz`` is unpacked.

    Raises:
        OSError: it cannot be read.
        EOFError: it is packed, and cut short.
        zlib.error: it is packed, and was changed.
    """
    with open_audit_file(path) as file:
        yield from decode_lines(file)


def verify_audit_trail(
    files: Iterable[tuple[str, Iterable[bytes]]],
    *,
    expected_heads: Iterable[str] = (),
    ledger_heads: Mapping[str, datetime] = MappingProxyType({}),
    recording: bool = False,
) -> VerificationReport:
    """Verify the files of one trail, given in any order as names and lines.

    Args:
        files: the name and the lines (bytes, with their newlines) of each.
        expected_heads: digests that were written down elsewhere, such as in the ledgers. Each has
            to be the digest of a line.
        ledger_heads: digests that the ledgers hold or held, each with the time at which it was
            written there. Those from before the first line belong to older files.
        recording: whether these are recordings of standard output. They mix the chains of several
            processes with lines that are not events.
    """
    missing = {*expected_heads, *ledger_heads} - {GENESIS_DIGEST}
    scans = []
    for name, lines in files:
        scan = _FileScan(name, recording=recording)
        scan.read(lines, missing)
        scans.append(scan)
    chains = sorted(
        (each for scan in scans for each in scan.chains.values()), key=lambda each: each.since
    )
    if chains:
        goes_on = chains[0].prev != GENESIS_DIGEST
        first = chains[0].since + (_MAX_CLOCK_SKEW if goes_on else timedelta())
        missing -= {each for each, at in ledger_heads.items() if at < first} - set(expected_heads)
    findings = [
        finding
        for scan in scans
        for finding in (*scan.extractor.findings(trail_has_events=bool(chains)), *scan.findings)
    ]
    if not recording:
        findings += _check_links_between_files(chains)
    findings += _check_intent_outcome_pairs(
        scans, {each.kind for each in findings}, recording=recording
    )
    newest = chains[-1].file if chains else ", ".join(scan.name for scan in scans)
    detail = "lines were cut off or changed, or a file is missing: no line has the digest"
    findings += [
        AuditFinding(newest, 0, AuditFindingKind.CUT, f"{detail} {each[:64]!a}") for each in missing
    ]
    order = {scan.name: index for index, scan in enumerate(scans)}
    findings.sort(key=lambda each: (order.get(each.file, 0), each.line))
    return VerificationReport(
        sum(scan.extractor.event_count for scan in scans), tuple(chains), tuple(findings)
    )


class _FileScan:
    """What one file holds by itself."""

    def __init__(self, name: str, *, recording: bool) -> None:
        self.name = name
        self.recording = recording
        self.extractor = RecordingExtractor(name) if recording else AuditFileExtractor(name)
        self.line = 0
        self.findings: list[AuditFinding] = []
        self.chains: dict[str, ChainSegment] = {}
        self.ops_with_intent: set[str] = set()
        """Every op that has an intent."""
        self.open_intents: dict[str, tuple[datetime, AuditFinding]] = {}
        """By op, the intents that no outcome followed."""
        self.unmatched_outcomes: dict[str, AuditFinding | None] = {}
        """By op, the outcomes that followed no intent. None if another process may have written it."""

    def read(self, lines: Iterable[bytes], missing: set[str]) -> None:
        """Read all lines, and take their digests off those that are missing."""
        for number, line, record in self.extractor.events(lines):
            self.line = number
            place = ChainPosition(record["chain"], record["seq"], hash_line(line))
            missing.discard(place.head)
            at = datetime.fromisoformat(record["ts"])
            self._check_link(place, record["prev"], at)
            if why := find_schema_violation(line, record):
                self._add_finding(AuditFindingKind.INVALID, why)
            elif record["event"] in _PAIRED_EVENTS:
                self._match_intent_and_outcome(record, at)

    def _add_finding(self, kind: AuditFindingKind, detail: str) -> None:
        self.findings.append(AuditFinding(self.name, self.line, kind, detail))

    def _check_link(self, place: ChainPosition, prev: str, at: datetime) -> None:
        """Check that a line follows the one before it in its chain."""
        chain = self.chains.get(place.chain)
        current = next(reversed(self.chains.values()), None)
        if chain is None:
            if self.recording and place.seq > 1:
                self._add_finding(
                    AuditFindingKind.EARLIER, f"the chain begins with its line number {place.seq}"
                )
            elif self.recording and prev != GENESIS_DIGEST:
                self._add_finding(AuditFindingKind.EARLIER, "the chain goes on from an audit file")
            elif place.seq != 1:
                self._add_finding(
                    AuditFindingKind.TAMPERED, f"lines are missing before number {place.seq}"
                )
            elif current is not None and prev != current.last.head and not self.recording:
                self._add_finding(
                    AuditFindingKind.TAMPERED, "another chain begins in the middle of the file"
                )
            self.chains[place.chain] = ChainSegment(
                self.name, self.line, place.seq, prev, at, at, place
            )
            return
        if chain is not current and not self.recording:
            self._add_finding(AuditFindingKind.TAMPERED, "a chain goes on after another began")
        elif place.seq != chain.last.seq + 1:
            what = "missing" if place.seq > chain.last.seq else "repeated or moved"
            detail = f"lines are {what}: number {place.seq} follows number {chain.last.seq}"
            self._add_finding(AuditFindingKind.TAMPERED, detail)
        elif prev != chain.last.head:
            self._add_finding(
                AuditFindingKind.TAMPERED, "this line or the one before it was changed"
            )
        chain.last, chain.until = place, at

    def _match_intent_and_outcome(self, record: dict[str, Any], at: datetime) -> None:
        op = record["op"]
        if record["phase"] == Phase.INTENT:
            detail = f"{op[:80]!a} has an intent, but no outcome"
            self.ops_with_intent.add(op)
            more = {name: record[name] for name in ("event", "op", "target", "key_hash")}
            more["at"] = record["ts"]
            self.open_intents.setdefault(
                op, (at, AuditFinding(self.name, self.line, AuditFindingKind.OPEN, detail, more))
            )
        elif self.open_intents.pop(op, None) is None and op not in self.ops_with_intent:
            detail = f"{op[:80]!a} has an outcome before any intent"
            finding = AuditFinding(self.name, self.line, AuditFindingKind.UNPAIRED, detail)
            self.unmatched_outcomes[op] = None if record["result"] in _RECOVERY_RESULTS else finding


def _check_links_between_files(chains: list[ChainSegment]) -> Iterator[AuditFinding]:
    """Check that each file goes on from another one."""
    heads = {chain.last.head for chain in chains}
    names: dict[str, ChainSegment] = {}
    followed: dict[str, ChainSegment] = {}
    for chain in chains:
        twin = names.setdefault(chain.last.chain, chain)
        rival = followed.setdefault(chain.prev, chain)
        if twin is not chain:
            kind, detail = (
                AuditFindingKind.TAMPERED,
                f"{twin.file} has the same chain: one of them is a copy",
            )
        elif chain.prev == GENESIS_DIGEST:
            continue
        elif rival is not chain:
            kind = AuditFindingKind.TAMPERED
            detail = (
                f"{rival.file} goes on from the same line: one is forged, or did not see the other"
            )
        elif chain.prev in heads:
            continue
        elif chain is chains[0]:
            kind, detail = AuditFindingKind.EARLIER, "it goes on from an older file"
        else:
            kind, detail = AuditFindingKind.GAP, "it goes on from a file that is missing or was cut"
        yield AuditFinding(chain.file, chain.line, kind, detail)


def _check_intent_outcome_pairs(
    scans: list[_FileScan], found: set[AuditFindingKind], *, recording: bool
) -> Iterator[AuditFinding]:
    """Check that each change has an intent and then an outcome, maybe in another file."""
    for scan in scans:
        for op, finding in scan.unmatched_outcomes.items():
            others = [each.open_intents.pop(op, None) for each in scans if each is not scan]
            if finding is not None and not any(others) and AuditFindingKind.EARLIER not in found:
                yield finding
    end = max((each.until for scan in scans for each in scan.chains.values()), default=None)
    for at, finding in (each for scan in scans for each in scan.open_intents.values()):
        # Nobody can read a stream again, to settle what a process left open there.
        late = end is not None and end - at > MAX_OPEN_INTENT_AGE and not recording
        yield replace(finding, kind=AuditFindingKind.UNPAIRED) if late else finding
