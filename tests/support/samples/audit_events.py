"""Sample events and helpers shared by the audit trail tests."""

import io
import json
from copy import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from rotator.adapters.audit import FileAuditTrail
from rotator.adapters.audit.findings import AuditFindingKind
from rotator.adapters.audit.format import GENESIS_DIGEST, ChainPosition, encode_event, hash_line
from rotator.adapters.audit.verify import VerificationReport, verify_audit_trail
from rotator.events import (
    AccountCredit,
    Event,
    FileUpdate,
    HookRun,
    KeyAttach,
    KeyCreate,
    KeyDelete,
    KeyDetach,
    KeyDisable,
    KeyEnable,
    KeyLimitSet,
    KeyPropagation,
    KeyVerify,
    LedgerChange,
    MembersChange,
    OperatorCommand,
    Phase,
    ProcessReload,
    ProcessStart,
    ProcessStop,
    Result,
    Resync,
    SecretFence,
    SecretPublish,
    SecretWithdraw,
    StepSettled,
    TargetAttention,
    TargetByokSpending,
    TargetSpending,
    TornLineSealed,
)
from tests.support.clock import TickingClock

START = TickingClock().time
OLD = "1f" * 32
NEW = "a0" * 32


def intent(op: str = "c1/disable", key_hash: str | None = OLD) -> KeyDisable:
    return KeyDisable(
        phase=Phase.INTENT, op=op, target="billing-api", reason="quiet", key_hash=key_hash
    )


def outcome(op: str = "c1/disable", result: Result = Result.DONE) -> KeyDisable:
    return replace(intent(op), phase=Phase.OUTCOME, result=result)


def settled(op: str = "c1/disable", result: Result = Result.INTERRUPTED) -> StepSettled:
    return StepSettled(phase=Phase.OUTCOME, op=op, target="billing-api", result=result)


def attention_event(detail: str = "The old key is still in use.") -> TargetAttention:
    return TargetAttention(
        phase=Phase.OUTCOME,
        op="51aa/attention",
        target="billing-api",
        detail=detail,
        result=Result.DONE,
    )


def seal(torn: bytes) -> TornLineSealed:
    """Return the event that 0.1.0 wrote after a line that a crash had truncated."""
    return TornLineSealed(
        phase=Phase.OUTCOME,
        op="4be1c0de4be1c0de/seal",
        result=Result.DONE,
        torn_bytes=len(torn),
        torn_sha256=hash_line(torn),
    )


_COMMON_FIELDS: dict[str, Any] = {"target": "billing-api", "reason": "due"}

CREATE = KeyCreate(
    phase=Phase.INTENT,
    op="7c1e/mint",
    key_name="rotator prod 5d0f billing-api 7c1e",
    limit=12.5,
    limit_reset="monthly",
    expires_at=START + timedelta(days=60),
    **_COMMON_FIELDS,
)

SAMPLES: tuple[Event, ...] = (
    CREATE,
    KeyVerify(phase=Phase.INTENT, op="7c1e/verify", key_hash=NEW, **_COMMON_FIELDS),
    KeyDisable(phase=Phase.INTENT, op="9a44/disable", key_hash=OLD, **_COMMON_FIELDS),
    KeyEnable(phase=Phase.INTENT, op="b2d0/enable", key_hash=OLD, **_COMMON_FIELDS),
    KeyLimitSet(
        phase=Phase.INTENT,
        op="40ce/limit",
        key_hash=OLD,
        limit=12.5,
        limit_reset="monthly",
        include_byok_in_limit=False,
        **_COMMON_FIELDS,
    ),
    KeyAttach(
        phase=Phase.INTENT,
        op="40ce/attach",
        key_hash=NEW,
        to="guardrail",
        id="550e8400",
        **_COMMON_FIELDS,
    ),
    KeyDetach(
        phase=Phase.INTENT,
        op="40ce/detach",
        key_hash=OLD,
        of="provider_key",
        id="550e8400",
        **_COMMON_FIELDS,
    ),
    KeyDelete(phase=Phase.INTENT, op="e7f3/delete", key_hash=OLD, **_COMMON_FIELDS),
    KeyPropagation(
        phase=Phase.OUTCOME,
        op="e7f3/delete-propagation",
        key_hash=OLD,
        result=Result.FOUND,
        propagation_seconds=30.0,
        **_COMMON_FIELDS,
    ),
    SecretPublish(
        phase=Phase.INTENT,
        op="7c1e/publish",
        key_hash=NEW,
        path="secret/apps/billing",
        field="OPENROUTER_API_KEY",
        base_version=3,
        **_COMMON_FIELDS,
    ),
    SecretWithdraw(
        phase=Phase.INTENT,
        op="7c1e/withdraw",
        path="secret/apps/billing",
        base_version=4,
        **_COMMON_FIELDS,
    ),
    MembersChange(
        phase=Phase.INTENT, op="c55d/members", group="customers", added=2, changed=1, removed=0
    ),
    HookRun(
        phase=Phase.INTENT, op="7c1e/published", key_hash=NEW, on="published", **_COMMON_FIELDS
    ),
    FileUpdate(
        phase=Phase.INTENT,
        op="7c1e/file",
        key_hash=NEW,
        path="/srv/billing/.env",
        old_key_hash=OLD,
        **_COMMON_FIELDS,
    ),
    SecretFence(
        phase=Phase.INTENT,
        op="7c1e/fence",
        path="secret/apps/billing",
        base_version=4,
        **_COMMON_FIELDS,
    ),
    LedgerChange(
        phase=Phase.INTENT, op="7c1e/claim", change="claim", base_version=11, **_COMMON_FIELDS
    ),
    StepSettled(phase=Phase.OUTCOME, op="7c1e/mint", result=Result.NOT_FOUND, **_COMMON_FIELDS),
    TargetAttention(
        phase=Phase.OUTCOME,
        op="51aa/attention",
        target="billing-api",
        reason="blocked",
        key_hash=OLD,
        result=Result.DONE,
        detail="The old key was used 4 minutes ago and the deadline has passed.",
    ),
    TargetSpending(
        phase=Phase.OUTCOME,
        op="51aa/spending",
        target="billing-api",
        reason="limit_near",
        result=Result.FOUND,
        share=75,
        spent=15.5,
        limit=20.0,
        limit_reset="monthly",
    ),
    TargetByokSpending(
        phase=Phase.OUTCOME,
        op="51aa/byok_spending",
        target="billing-api",
        reason="limit_near",
        result=Result.FOUND,
        spent=640.0,
        limit=5.0,
        limit_reset="monthly",
    ),
    AccountCredit(
        phase=Phase.OUTCOME,
        op="51aa/credit",
        result=Result.FOUND,
        credit=60.0,
        per_day=20.0,
        ends_at=datetime(2026, 3, 7, 12, tzinfo=UTC),
    ),
    OperatorCommand(
        phase=Phase.OUTCOME,
        op="51aa/retire",
        target="billing-api",
        result=Result.DONE,
        command="retire",
        by="ana@ops-1",
        detail=OLD[:12],
    ),
    Resync(
        phase=Phase.OUTCOME,
        op="0312/resync",
        result=Result.DONE,
        keys=212,
        served=200,
        orphans=0,
        foreign=9,
    ),
    ProcessStart(
        phase=Phase.OUTCOME,
        op="process/ops-1.4711",
        result=Result.DONE,
        version="0.1.0",
        holder="ops-1.4711",
        mode="run",
        config_sha256="3b" * 32,
    ),
    ProcessStop(
        phase=Phase.OUTCOME, op="process/ops-1.4711", result=Result.DONE, holder="ops-1.4711"
    ),
    ProcessReload(
        phase=Phase.OUTCOME,
        op="5e0a/reload",
        result=Result.DONE,
        holder="ops-1.4711",
        config_sha256="7d" * 32,
    ),
    seal(b'{"ts":"2026-08-24T03:'),
)
"""One event of each type, in the order of the event catalog."""

PROCESS_START = next(event for event in SAMPLES if isinstance(event, ProcessStart))

HISTORY: tuple[Event, ...] = (
    PROCESS_START,
    intent("c1/disable"),
    outcome("c1/disable"),
    attention_event(
        "A line \n with \x1b[31mcontrol\x07 characters, ünïcödé and a byte of no text: \udcff."
    ),
    intent("c2/disable"),
    intent("c3/disable", None),
    outcome("c2/disable", Result.UNKNOWN),
    outcome("c3/disable"),
    settled("c2/disable", Result.FOUND),
)
"""The events of a small audit trail that passes verification."""


def encode_trail(
    events: tuple[Event, ...] = HISTORY, chain: str = "4be1c0de4be1c0de", *, minutes: int = 0
) -> bytes:
    """Encode the events as one hash chain, with `minutes` plus one second between them."""
    position, at, lines = ChainPosition(chain, 0, GENESIS_DIGEST), START, b""
    for event in events:
        line, position = encode_event(event, position, at=at, instance="prod")
        at += timedelta(minutes=minutes, seconds=1)
        lines += line + b"\n"
    return lines


def lines_of(data: bytes) -> list[bytes]:
    """Split bytes into lines that keep their newlines, as iterating over a file does."""
    return list(io.BytesIO(data))


def verify_contents(
    *contents: bytes, heads: tuple[str, ...] = (), recording: bool = False
) -> VerificationReport:
    """Verify files with the given contents. The report names them a, b, c and so on."""
    files = [(chr(ord("a") + i), lines_of(data)) for i, data in enumerate(contents)]
    return verify_audit_trail(files, expected_heads=heads, recording=recording)


def verify_paths(*paths: Path) -> VerificationReport:
    """Verify the files at the given paths. The report names them a, b, c and so on."""
    return verify_contents(*(path.read_bytes() for path in paths))


def records(path: Path) -> list[dict[str, Any]]:
    """Parse each line of an audit file as JSON."""
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def append_after(path: Path, data: bytes, event: Event) -> tuple[bytes, str]:
    """Append an event to a file that contains `data`, and return the new contents and head."""
    path.write_bytes(data)
    trail = FileAuditTrail(path, instance="prod", clock=TickingClock())
    head = trail.append(event)
    trail.close()
    return path.read_bytes(), head


def finding_kinds(report: VerificationReport) -> list[tuple[str, AuditFindingKind]]:
    """Return the location (`file:line`) and the kind of each finding."""
    return [(f"{finding.file}:{finding.line}", finding.kind) for finding in report.findings]
