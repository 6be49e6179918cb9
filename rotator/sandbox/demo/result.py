"""Checks the demo's outcome against the state of the simulated services and the audit trail."""

from copy import replace
from pathlib import Path
from typing import Any

from rotator.adapters.audit.verify import read_lines, verify_audit_trail
from rotator.core.keys.marker import parse_marker
from rotator.core.ledger.codec import decode_ledger
from rotator.core.ledger.model import Ledger
from rotator.engine.context import ledger_document_name
from rotator.sandbox.consumers import Report
from rotator.sandbox.demo.audit_events import SHORT_HASH_LENGTH, AuditFollower
from rotator.sandbox.demo.targets import TARGET_NAMES, served_hash
from rotator.sandbox.server import Sandbox
from rotator.sandbox.vault import VaultError
from rotator.structs import Frozen, asdict


class TargetCounts(Frozen):
    """The rotations, old keys and application requests of one target."""

    name: str
    rotations: int
    deleted: int
    retiring: int
    calls: int
    failed: int


class DemoResult(Frozen):
    """The outcome of the demo. No problems means success.

    Attributes:
        lost_key: the hash of the key whose creation the crash interrupted, if any.
        interrupted: whether a signal ended the demo early.
    """

    targets: list[TargetCounts]
    orphans: int
    audit_intact: bool
    audit_lines: int
    lost_key: str | None
    problems: list[str]
    interrupted: bool = False

    @property
    def rotations(self) -> int:
        return sum(target.rotations for target in self.targets)

    @property
    def calls(self) -> int:
        return sum(target.calls for target in self.targets)

    @property
    def failed(self) -> int:
        return sum(target.failed for target in self.targets)

    def to_json(self) -> dict[str, Any]:
        """Return the document that ``rotator demo --json`` prints."""
        return {
            "ok": not self.problems,
            "rotations": self.rotations,
            "calls": self.calls,
            "failed": self.failed,
            "orphans": self.orphans,
            "audit": {"ok": self.audit_intact, "lines": self.audit_lines},
            "lost_key": self.lost_key,
            "targets": [asdict(target) for target in self.targets],
            "problems": self.problems,
        }


def list_pending_events(sandbox: Sandbox, trail: AuditFollower, lost: str | None) -> list[str]:
    """Return what must still happen before the daemon can stop and `check_outcome` can pass.

    `lost` is the hash of the key that the crash orphaned, or None. It does not count as an old key.
    """
    pending = [
        f"the deletion of an old key of {name}"
        for name in TARGET_NAMES
        if not trail.deleted[name] - {lost}
    ]
    # A claim does not settle a key: the claim of an interrupted rotation can expire during the
    # shutdown, which leaves its key orphaned until the next key listing.
    ledgers = [replace(ledger, claim=None) for ledger in _read_ledgers(sandbox).values()]
    if _find_orphans(sandbox, ledgers, {served_hash(sandbox, name) for name in TARGET_NAMES}):
        pending.append("every key to be served or retiring")
    return pending


def count_claims(sandbox: Sandbox) -> int:
    """Return the number of targets that are in the middle of an action."""
    return sum(ledger.claim is not None for ledger in _read_ledgers(sandbox).values())


def is_lost_key_deleted(trail: AuditFollower, lost: str | None) -> bool:
    """Return whether the key that the crash lost has been deleted, or no key was lost."""
    return lost is None or any(lost in hashes for hashes in trail.deleted.values())


def check_outcome(
    sandbox: Sandbox, audit_file: Path, trail: AuditFollower, report: Report, lost: str | None
) -> DemoResult:
    """Return the demo's counts and problems. A result without problems means success.

    Checks for failed requests, invalid served keys, orphaned keys and a broken audit chain. Call
    this after the daemon and the applications have stopped.

    It is also a problem if a target had no old key deleted, or if the lost key still exists.

    Args:
        lost: the hash of the key whose creation the crash interrupted, if any.
    """
    ledgers_by_name = _read_ledgers(sandbox)
    ledgers = list(ledgers_by_name.values())
    served = {name: served_hash(sandbox, name) for name in TARGET_NAMES}
    orphans = _find_orphans(sandbox, ledgers, set(served.values()))
    heads = [head.digest for ledger in ledgers for head in ledger.audit_heads]
    audit = verify_audit_trail([(audit_file.name, read_lines(audit_file))], expected_heads=heads)

    problems = []
    for name, key_hash in served.items():
        if failures := [failure for failure in report.failures if failure.target == name]:
            first = failures[0]
            key = (first.key_hash or "none")[:SHORT_HASH_LENGTH]
            problems.append(
                f"{name}: {pluralize(len(failures), 'request')} failed, first with {first.what} for key {key}"
            )
        if key_hash is None or not sandbox.account.works(key_hash):
            problems.append(f"{name}: the served key does not work")
        if not trail.deleted[name] - {lost}:
            problems.append(f"{name}: no old key was deleted")
    problems += [
        f"{key_hash[:SHORT_HASH_LENGTH]} is orphaned: it is neither served nor in a ledger"
        for key_hash in orphans
    ]
    if lost is not None and not is_lost_key_deleted(trail, lost):
        problems.append(
            f"{lost[:SHORT_HASH_LENGTH]} was orphaned by the crash and has not been deleted"
        )
    problems += map(str, audit.problems)
    targets = [
        TargetCounts(
            name,
            trail.rotations[name],
            len(trail.deleted[name] - {lost}),
            len(ledgers_by_name[name].retiring) if name in ledgers_by_name else 0,
            *report.counts_for(name),
        )
        for name in TARGET_NAMES
    ]
    return DemoResult(targets, len(orphans), not audit.problems, audit.lines, lost, problems)


def pluralize(count: int, name: str) -> str:
    """Format a count with its noun, such as ``1 request`` or ``1,200 requests``."""
    return f"{count:,} {name}{'' if count == 1 else 's'}"


def _read_ledgers(sandbox: Sandbox) -> dict[str, Ledger]:
    """Return the ledgers that exist, by target name."""
    return {name: ledger for name in TARGET_NAMES if (ledger := _read_ledger(sandbox, name))}


def _read_ledger(sandbox: Sandbox, name: str) -> Ledger | None:
    """Return a target's ledger from the simulated Vault, or None if it has none yet."""
    try:
        return decode_ledger(sandbox.vault.read(f"rotator/{ledger_document_name(name)}")["data"])
    except VaultError:  # The target has no ledger yet.
        return None


def _find_orphans(sandbox: Sandbox, ledgers: list[Ledger], served: set[str | None]) -> list[str]:
    """Return the hashes of existing keys that are not served, retiring or covered by a claim."""
    known = served | {key.hash for ledger in ledgers for key in ledger.retiring}
    claimed = {ledger.claim.nonce for ledger in ledgers if ledger.claim is not None}
    orphans = []
    for key in sandbox.account.all_keys():
        marker = parse_marker(key["name"])
        expected = key["hash"] in known or (marker is not None and marker.nonce in claimed)
        if not (key["deleted"] or key["management"] or expected):
            orphans.append(key["hash"])
    return orphans
