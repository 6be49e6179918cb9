"""Verifies audit files. ``docs/audit.md`` says what a clean verdict proves."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from pathlib import Path
from types import MappingProxyType
from typing import Any

from rotator.adapters.audit.decoding import decoded_lines
from rotator.adapters.audit.event_extraction import FileReader, RecordingReader
from rotator.adapters.audit.findings import IN_ORDER, Finding, Kind
from rotator.adapters.audit.format import GENESIS, ChainEnd, digest, opened
from rotator.adapters.audit.schema import complaint
from rotator.events import CATALOGUE, Phase, Result, StepSettled

OPEN_FOR = timedelta(hours=1)
"""How long before the end of the trail an intent may be without an outcome."""

_CLOCKS = timedelta(minutes=5)
"""How far Vault's clock and the trail's may differ."""

_PAIRED = {event.name for event in CATALOGUE if event.step} | {StepSettled.name}
_SETTLED = {Result.FOUND, Result.NOT_FOUND, Result.INTERRUPTED}


@dataclass(slots=True)
class Chain:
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
    last: ChainEnd


@dataclass(frozen=True, slots=True)
class Report:
    """The verdict on one trail.

    Attributes:
        lines: how many events there are.
        chains: the chains, oldest first.
        findings: what was found, in the order of files and lines.
    """

    lines: int
    chains: tuple[Chain, ...]
    findings: tuple[Finding, ...]

    @property
    def problems(self) -> tuple[Finding, ...]:
        """What should not be."""
        return tuple(each for each in self.findings if each.kind not in IN_ORDER)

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
            "notes": [each.to_json() for each in self.findings if each.kind in IN_ORDER],
        }


def read_lines(path: Path) -> Iterator[bytes]:
    """Give the lines of a file with their newlines. A file that ends in ``.gz`` is unpacked.

    Raises:
        OSError: it cannot be read.
        EOFError: it is packed, and cut short.
        zlib.error: it is packed, and was changed.
    """
    with opened(path) as file:
        yield from decoded_lines(file)


def verify(
    files: Iterable[tuple[str, Iterable[bytes]]],
    *,
    expected_heads: Iterable[str] = (),
    remembered: Mapping[str, datetime] = MappingProxyType({}),
    recording: bool = False,
) -> Report:
    """Verify the files of one trail, given in any order as names and lines.

    Args:
        files: the name and the lines (bytes, with their newlines) of each.
        expected_heads: digests that were written down elsewhere, such as in the ledgers. Each has
            to be the digest of a line.
        remembered: digests that the ledgers hold or held, each with the time at which it was
            written there. Those from before the first line belong to older files.
        recording: whether these are recordings of standard output. They mix the chains of several
            processes with lines that are not events.
    """
    missing = {*expected_heads, *remembered} - {GENESIS}
    scans = []
    for name, lines in files:
        scan = _Scan(name, recording=recording)
        scan.read(lines, missing)
        scans.append(scan)
    chains = sorted(
        (each for scan in scans for each in scan.chains.values()), key=lambda each: each.since
    )
    if chains:
        goes_on = chains[0].prev != GENESIS
        first = chains[0].since + (_CLOCKS if goes_on else timedelta())
        missing -= {each for each, at in remembered.items() if at < first} - set(expected_heads)
    findings = [
        finding
        for scan in scans
        for finding in (*scan.reader.findings(trail_has_events=bool(chains)), *scan.findings)
    ]
    if not recording:
        findings += _links(chains)
    findings += _pairs(scans, {each.kind for each in findings}, recording=recording)
    newest = chains[-1].file if chains else ", ".join(scan.name for scan in scans)
    detail = "lines were cut off or changed, or a file is missing: no line has the digest"
    findings += [Finding(newest, 0, Kind.CUT, f"{detail} {each[:64]!a}") for each in missing]
    order = {scan.name: index for index, scan in enumerate(scans)}
    findings.sort(key=lambda each: (order.get(each.file, 0), each.line))
    return Report(sum(scan.reader.event_count for scan in scans), tuple(chains), tuple(findings))


class _Scan:
    """What one file holds by itself."""

    def __init__(self, name: str, *, recording: bool) -> None:
        self.name = name
        self.recording = recording
        self.reader = RecordingReader(name) if recording else FileReader(name)
        self.line = 0
        self.findings: list[Finding] = []
        self.chains: dict[str, Chain] = {}
        self.begun: set[str] = set()
        """Every op that has an intent."""
        self.open: dict[str, tuple[datetime, Finding]] = {}
        """By op, the intents that no outcome followed."""
        self.early: dict[str, Finding | None] = {}
        """By op, the outcomes that followed no intent. None if another process may have written it."""

    def read(self, lines: Iterable[bytes], missing: set[str]) -> None:
        """Read all lines, and take their digests off those that are missing."""
        for number, line, record in self.reader.events(lines):
            self.line = number
            place = ChainEnd(record["chain"], record["seq"], digest(line))
            missing.discard(place.head)
            at = datetime.fromisoformat(record["ts"])
            self._link(place, record["prev"], at)
            if why := complaint(line, record):
                self._found(Kind.INVALID, why)
            elif record["event"] in _PAIRED:
                self._pair(record, at)

    def _found(self, kind: Kind, detail: str) -> None:
        self.findings.append(Finding(self.name, self.line, kind, detail))

    def _link(self, place: ChainEnd, prev: str, at: datetime) -> None:
        """Check that a line follows the one before it in its chain."""
        chain = self.chains.get(place.chain)
        current = next(reversed(self.chains.values()), None)
        if chain is None:
            if self.recording and place.seq > 1:
                self._found(Kind.EARLIER, f"the chain begins with its line number {place.seq}")
            elif self.recording and prev != GENESIS:
                self._found(Kind.EARLIER, "the chain goes on from an audit file")
            elif place.seq != 1:
                self._found(Kind.TAMPERED, f"lines are missing before number {place.seq}")
            elif current is not None and prev != current.last.head and not self.recording:
                self._found(Kind.TAMPERED, "another chain begins in the middle of the file")
            self.chains[place.chain] = Chain(self.name, self.line, place.seq, prev, at, at, place)
            return
        if chain is not current and not self.recording:
            self._found(Kind.TAMPERED, "a chain goes on after another began")
        elif place.seq != chain.last.seq + 1:
            what = "missing" if place.seq > chain.last.seq else "repeated or moved"
            detail = f"lines are {what}: number {place.seq} follows number {chain.last.seq}"
            self._found(Kind.TAMPERED, detail)
        elif prev != chain.last.head:
            self._found(Kind.TAMPERED, "this line or the one before it was changed")
        chain.last, chain.until = place, at

    def _pair(self, record: dict[str, Any], at: datetime) -> None:
        op = record["op"]
        if record["phase"] == Phase.INTENT:
            detail = f"{op[:80]!a} has an intent, but no outcome"
            self.begun.add(op)
            more = {name: record[name] for name in ("event", "op", "target", "key_hash")}
            more["at"] = record["ts"]
            self.open.setdefault(op, (at, Finding(self.name, self.line, Kind.OPEN, detail, more)))
        elif self.open.pop(op, None) is None and op not in self.begun:
            detail = f"{op[:80]!a} has an outcome before any intent"
            finding = Finding(self.name, self.line, Kind.UNPAIRED, detail)
            self.early[op] = None if record["result"] in _SETTLED else finding


def _links(chains: list[Chain]) -> Iterator[Finding]:
    """Check that each file goes on from another one."""
    heads = {chain.last.head for chain in chains}
    names: dict[str, Chain] = {}
    followed: dict[str, Chain] = {}
    for chain in chains:
        twin = names.setdefault(chain.last.chain, chain)
        rival = followed.setdefault(chain.prev, chain)
        if twin is not chain:
            kind, detail = Kind.TAMPERED, f"{twin.file} has the same chain: one of them is a copy"
        elif chain.prev == GENESIS:
            continue
        elif rival is not chain:
            kind = Kind.TAMPERED
            detail = (
                f"{rival.file} goes on from the same line: one is forged, or did not see the other"
            )
        elif chain.prev in heads:
            continue
        elif chain is chains[0]:
            kind, detail = Kind.EARLIER, "it goes on from an older file"
        else:
            kind, detail = Kind.GAP, "it goes on from a file that is missing or was cut"
        yield Finding(chain.file, chain.line, kind, detail)


def _pairs(scans: list[_Scan], found: set[Kind], *, recording: bool) -> Iterator[Finding]:
    """Check that each change has an intent and then an outcome, maybe in another file."""
    for scan in scans:
        for op, finding in scan.early.items():
            others = [each.open.pop(op, None) for each in scans if each is not scan]
            if finding is not None and not any(others) and Kind.EARLIER not in found:
                yield finding
    end = max((each.until for scan in scans for each in scan.chains.values()), default=None)
    for at, finding in (each for scan in scans for each in scan.open.values()):
        # Nobody can read a stream again, to settle what a process left open there.
        late = end is not None and end - at > OPEN_FOR and not recording
        yield replace(finding, kind=Kind.UNPAIRED) if late else finding
