"""One target, for people as `status NAME` prints it, and for programs as ``--json`` has it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime
from math import inf
from typing import Any

from rotator.cli.common.history_format import format_entry
from rotator.cli.common.json_output import attributes_to_json
from rotator.cli.output import echo
from rotator.core.customers.scheduled_settings import format_upcoming_changes
from rotator.core.customers.settings import Customer
from rotator.core.formatting import (
    format_age,
    format_limit,
    format_local_time,
    format_money,
    format_time_ago,
    format_time_until,
    format_timestamp,
    format_utc_day,
)
from rotator.core.keys.attachments import Attachment
from rotator.core.ledger.history import HistoryEntry
from rotator.core.ledger.model import Claim, FailureRecord, ServedKey
from rotator.core.model.actions import Plan
from rotator.core.planner.status import RetiringKeyStatus, TargetStatus
from rotator.core.scheduling.durations import format_duration
from rotator.core.target import NO_EXPIRY, KeySettings

_DUE_EARLY_EXPLANATION = (
    "That is earlier than `every`, because each customer has a fixed slot in the period, so that "
    "rotations are spread out. Later keys last a whole period."
)


def print_details(
    seen: TargetStatus,
    now: datetime,
    recent_entries: Iterable[HistoryEntry] = (),
    customer: Customer | None = None,
) -> None:
    echo(f"{seen.target.name}: {seen.state}")
    bought = _customer_lines(customer, now) if customer is not None else ()
    for name, text in (*bought, *_detail_lines(seen, now)):
        echo(f"  {name:<9} {text}", indent=12)
    for number, entry in enumerate(recent_entries):
        echo(f"  {'' if number else 'lately':<9} {format_entry(entry, now)}", indent=12)


def _customer_lines(member: Customer, now: datetime) -> Iterator[tuple[str, str]]:
    """Yield why a customer has its limit."""
    if member.plan is not None:
        yield "plan", member.plan
    if member.limit_increase is not None:
        limit = (
            "no limit"
            if member.limit_increase.limit == inf
            else format_money(member.limit_increase.limit)
        )
        yield "raise", f"{limit} until {format_utc_day(member.limit_increase.until)}"
    if later := format_upcoming_changes(member.schedules, now):
        yield "later", later


def _detail_lines(seen: TargetStatus, now: datetime) -> Iterator[tuple[str, str]]:
    yield "secret", str(seen.target.secret)
    if seen.served is None:
        yield "serves", "no known key"
    else:
        age = format_age((now - seen.served.effective_minted_at).total_seconds())
        yield "serves", f"{seen.served.hash}, {age} old, version {seen.served.secret_version}"
        if seen.served.expires_at is not None:
            yield "expires", _format_time(seen, seen.served.expires_at, now)
        for place in seen.served.attached:
            yield "attached", f"{'maybe not yet ' if seen.served.unguarded else ''}to the {place}"
        yield from _limit_lines(seen, seen.served)
        yield from _pending_setting_lines(seen.target.key, seen.served)
    if seen.hold is not None:
        yield "next", "on hold"
    elif seen.next_due is not None and seen.due_why is not None:
        why = _DUE_EARLY_EXPLANATION if seen.is_due_early else seen.due_why.meaning
        yield "next", f"{_format_time(seen, seen.next_due, now)}. {why}"
    for entry in seen.retiring:
        yield "retiring", _format_retiring_key(seen, entry, now)
    for key in seen.ledger.unexplained if seen.ledger is not None else ():
        off = f"`rotator keys disable {key[:12]}`"
        yield "unknown", f"{key}. If it is not needed: {off}"
    if seen.hold is not None:
        until = (
            f" until {_format_time(seen, seen.hold.until, now)}"
            if seen.hold.until is not None
            else ""
        )
        yield (
            "held",
            f"by {seen.hold.by} since {format_timestamp(seen.hold.at)}{until}: {seen.hold.why}",
        )
    if seen.claim is not None and seen.claim_expires_at is not None:
        yield "changing", _format_claim(seen.claim, seen.claim_expires_at, now)
    if seen.failure is not None:
        yield "failing", format_failure(seen.failure, seen.consumer_impact, now)
    for finding in seen.displayed_findings:
        yield "note", finding.sentence


def _limit_lines(seen: TargetStatus, served: ServedKey) -> Iterator[tuple[str, str]]:
    """Yield the limit, and whose period it is if the configuration names none."""
    limit = seen.limit
    if served.limit_kept:
        yield "limit", "the key keeps its own until the next rotation"
    elif limit is not None and limit.amount is not None and seen.target.key.limit is None:
        yield "limit", f"{format_limit(limit.amount, limit.reset)} (set on the key at OpenRouter)"
    elif limit is not None and limit.amount is not None:
        own = limit.reset is not None and seen.target.key.limit_reset is None
        told = " (the key came with this period; set `limit_reset` for another)" if own else ""
        yield "limit", f"{format_limit(limit.amount, limit.reset)}{told}"


def _pending_setting_lines(settings: KeySettings, served: ServedKey) -> Iterator[tuple[str, str]]:
    """Yield what is configured and applies only to the next key."""
    life, ends, workspace = settings.expires_in, served.expires_at, settings.workspace_id
    if life == NO_EXPIRY and ends is not None:
        yield "later", "from the next rotation on, keys have no end"
    if (
        life is not None
        and life != NO_EXPIRY
        and (ends is None or ends - served.minted_at < life / 2)
    ):
        yield "later", f"from the next rotation on, each key lasts {format_duration(life)}"
    if workspace is not None and workspace != served.workspace:
        yield "later", f"from the next rotation on, keys are made in workspace {workspace}"


def _format_retiring_key(seen: TargetStatus, entry: RetiringKeyStatus, now: datetime) -> str:
    key, place = entry.key, entry.progress
    until = ""
    if place.until is not None and place.until > now:
        until = f", until {_format_time(seen, place.until, now)}"
    used = ""
    if key.last_used_at is not None:
        used = f" Last used {format_time_ago(key.last_used_at, now)}"
        reads = ": an application still has it, and must read its key again"
        used += f"{reads if key.last_used_at > key.since and key.disabled_at is None else ''}."
    return f"{key.hash}, {place.stage}{until}. {place.why.meaning}{used}"


def _format_claim(claim: Claim, ends: datetime, now: datetime) -> str:
    begun = f"{claim.kind} by {claim.holder} since {format_timestamp(claim.started_at)}"
    if ends <= now:
        return f"{begun}, interrupted. The next pass repairs it."
    return (
        f"{begun}. If that process is dead, another one takes over {format_time_until(ends, now)}."
    )


def format_failure(failure: FailureRecord, safe: str, now: datetime) -> str:
    """Say what failed, since when, what applications can use, and when rotator tries again."""
    times = "once" if failure.count == 1 else f"{failure.count} times in a row"
    again = f"Tried again {format_time_until(failure.next_try, now)}."
    if failure.next_try <= now:
        again = "Tried again with the next look; `rotator run --once` looks now."
    cause = failure.reason.describe(failure.detail).rstrip(". ")
    return f"{times} since {format_timestamp(failure.since)}: {cause}. {safe} {again}"


def _format_time(seen: TargetStatus, at: datetime, now: datetime) -> str:
    return f"{format_local_time(at, seen.target.policy.timezone)} ({format_time_until(at, now)})"


def target_to_json(seen: TargetStatus) -> dict[str, Any]:
    """Return what ``--json`` has.

    Fields of status:
        state: the first of these that applies: {TargetState}
        retiring: the old keys. `stage` is one of {RetirementStage}; `until` is its end, or null if it needs
            attention. If a key was last used after its `since`, an application still has it
        claim: the change in progress. If it is not finished at `until`, another process finishes it
        safe: what applications can use meanwhile, in one sentence
        findings: what you should know; `attention` marks what needs attention
    """
    served = ("hash", "minted_at", "secret_version", "minted_by_us", "expires_at")
    claim = attributes_to_json(seen.claim, "kind", "holder", "started_at")
    if claim is not None:
        claim |= {
            "since": claim.pop("started_at"),
            "until": format_timestamp(seen.claim_expires_at),
        }
    return {
        "name": seen.target.name,
        "secret": str(seen.target.secret),
        "state": str(seen.state),
        "served": attributes_to_json(seen.served, *served),
        **attributes_to_json(seen, "next_due", "due_why"),
        "retiring": [_retiring_key_to_json(each) for each in seen.retiring],
        "hold": attributes_to_json(seen.hold, "reason", "why", "by", "at", "until"),
        "claim": claim,
        "failure": failure_to_json(seen.failure),
        "safe": seen.consumer_impact,
        "findings": _findings_to_json(seen),
    }


def _retiring_key_to_json(entry: RetiringKeyStatus) -> dict[str, Any]:
    return {
        "hash": entry.key.hash,
        **attributes_to_json(entry.progress, "stage", "until", "why"),
        **attributes_to_json(entry.key, "since", "last_used_at"),
    }


def _findings_to_json(seen: TargetStatus) -> list[dict[str, Any]]:
    return [
        attributes_to_json(each, "reason", "sentence", "key", "attention") for each in seen.findings
    ]


def failure_to_json(failure: FailureRecord | None) -> Any:
    return attributes_to_json(failure, "reason", "detail", "since", "count", "next_try")


def plan_to_json(
    seen: TargetStatus,
    plan: Plan,
    error: Exception | None,
    next_attachments: Iterable[Attachment] = (),
) -> dict[str, Any]:
    """Return what ``--json`` has.

    Fields of plan:
        change: what rotator does now; null for nothing. One of {Action}. `Record` updates only the
            ledger. `SwitchOff` disables a key of a target that is suspended, has ended or spent its
            limit. `Withdraw` removes the key of an ended customer from Vault. `Fence` writes the
            secret again with the same value, to stop a late write or before Vault deletes it.
            `Settle` repairs an interrupted change. `Announce` runs the hooks
        needs: what rotator reads before it decides. `plan` does not read it
        next_has: the `guardrail`, the guardrail policies (such as `budget_policy`), and the lists of
            a `provider_key` or a `log_destination`, that the next key has from the start
    """
    return {
        "name": seen.target.name,
        "state": str(seen.state),
        "reason": str(plan.reason) if error is None else None,
        "change": plan.action.code if plan.action is not None else None,
        "needs": [need.code for need in plan.needs],
        "wake_at": format_timestamp(plan.wake_at),
        "next_due": format_timestamp(seen.next_due),
        "urgent": plan.urgent,
        "next_has": [attributes_to_json(each, "kind", "id") for each in next_attachments],
        "findings": _findings_to_json(seen),
        "error": str(error) if error is not None else None,
    }
