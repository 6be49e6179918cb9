"""One target, for people as `status NAME` prints it, and for programs as ``--json`` has it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime
from math import inf
from typing import Any

from rotator.cli.common.history_format import line
from rotator.cli.common.json_output import fields_of
from rotator.cli.output import say
from rotator.core.customers.scheduled_settings import what_comes
from rotator.core.customers.settings import Member
from rotator.core.formatting import day_of, in_future, in_past, limited, local, moment, money, span
from rotator.core.keys.attachments import Attachment
from rotator.core.ledger.history import Entry
from rotator.core.ledger.model import Claim, Failure, ServedKey
from rotator.core.model.actions import Plan
from rotator.core.planner.status import RetiringView, TargetView
from rotator.core.scheduling.durations import format_duration
from rotator.core.target import NO_END, KeySettings

_SPREAD = (
    "That is earlier than `every`, because each customer has a fixed slot in the period, so that "
    "rotations are spread out. Later keys last a whole period."
)


def print_details(
    seen: TargetView, now: datetime, lately: Iterable[Entry] = (), member: Member | None = None
) -> None:
    say(f"{seen.target.name}: {seen.state}")
    bought = _bought(member, now) if member is not None else ()
    for name, text in (*bought, *_lines(seen, now)):
        say(f"  {name:<9} {text}", indent=12)
    for number, entry in enumerate(lately):
        say(f"  {'' if number else 'lately':<9} {line(entry, now)}", indent=12)


def _bought(member: Member, now: datetime) -> Iterator[tuple[str, str]]:
    """Yield why a customer has its limit."""
    if member.plan is not None:
        yield "plan", member.plan
    if member.raised is not None:
        limit = "no limit" if member.raised.limit == inf else money(member.raised.limit)
        yield "raise", f"{limit} until {day_of(member.raised.until)}"
    if later := what_comes(member.dated, now):
        yield "later", later


def _lines(seen: TargetView, now: datetime) -> Iterator[tuple[str, str]]:
    yield "secret", str(seen.target.secret)
    if seen.served is None:
        yield "serves", "no known key"
    else:
        age = span((now - seen.served.since).total_seconds())
        yield "serves", f"{seen.served.hash}, {age} old, version {seen.served.secret_version}"
        if seen.served.expires_at is not None:
            yield "expires", _when(seen, seen.served.expires_at, now)
        for place in seen.served.attached:
            yield "attached", f"{'maybe not yet ' if seen.served.unguarded else ''}to the {place}"
        yield from _limit(seen, seen.served)
        yield from _later(seen.target.key, seen.served)
    if seen.hold is not None:
        yield "next", "on hold"
    elif seen.next_due is not None and seen.due_why is not None:
        why = _SPREAD if seen.is_due_early else seen.due_why.meaning
        yield "next", f"{_when(seen, seen.next_due, now)}. {why}"
    for entry in seen.retiring:
        yield "retiring", _retiring(seen, entry, now)
    for key in seen.ledger.unexplained if seen.ledger is not None else ():
        off = f"`rotator keys disable {key[:12]}`"
        yield "unknown", f"{key}. If it is not needed: {off}"
    if seen.hold is not None:
        until = f" until {_when(seen, seen.hold.until, now)}" if seen.hold.until is not None else ""
        yield "held", f"by {seen.hold.by} since {moment(seen.hold.at)}{until}: {seen.hold.why}"
    if seen.claim is not None and seen.claim_ends is not None:
        yield "changing", _changing(seen.claim, seen.claim_ends, now)
    if seen.failure is not None:
        yield "failing", failing(seen.failure, seen.safe, now)
    for finding in seen.notes:
        yield "note", finding.sentence


def _limit(seen: TargetView, served: ServedKey) -> Iterator[tuple[str, str]]:
    """Yield the limit, and whose period it is if the configuration names none."""
    limit = seen.limit
    if served.limit_kept:
        yield "limit", "the key keeps its own until the next rotation"
    elif limit is not None and limit.amount is not None and seen.target.key.limit is None:
        yield "limit", f"{limited(limit.amount, limit.reset)} (set on the key at OpenRouter)"
    elif limit is not None and limit.amount is not None:
        own = limit.reset is not None and seen.target.key.limit_reset is None
        told = " (the key came with this period; set `limit_reset` for another)" if own else ""
        yield "limit", f"{limited(limit.amount, limit.reset)}{told}"


def _later(settings: KeySettings, served: ServedKey) -> Iterator[tuple[str, str]]:
    """Yield what is configured and applies only to the next key."""
    life, ends, workspace = settings.expires_in, served.expires_at, settings.workspace_id
    if life == NO_END and ends is not None:
        yield "later", "from the next rotation on, keys have no end"
    if life is not None and life != NO_END and (ends is None or ends - served.minted_at < life / 2):
        yield "later", f"from the next rotation on, each key lasts {format_duration(life)}"
    if workspace is not None and workspace != served.workspace:
        yield "later", f"from the next rotation on, keys are made in workspace {workspace}"


def _retiring(seen: TargetView, entry: RetiringView, now: datetime) -> str:
    key, place = entry.key, entry.place
    until = ""
    if place.until is not None and place.until > now:
        until = f", until {_when(seen, place.until, now)}"
    used = ""
    if key.last_used_at is not None:
        used = f" Last used {in_past(key.last_used_at, now)}"
        reads = ": an application still has it, and must read its key again"
        used += f"{reads if key.last_used_at > key.since and key.disabled_at is None else ''}."
    return f"{key.hash}, {place.stage}{until}. {place.why.meaning}{used}"


def _changing(claim: Claim, ends: datetime, now: datetime) -> str:
    begun = f"{claim.kind} by {claim.holder} since {moment(claim.started_at)}"
    if ends <= now:
        return f"{begun}, interrupted. The next pass repairs it."
    return f"{begun}. If that process is dead, another one takes over {in_future(ends, now)}."


def failing(failure: Failure, safe: str, now: datetime) -> str:
    """Say what failed, since when, what applications can use, and when rotator tries again."""
    times = "once" if failure.count == 1 else f"{failure.count} times in a row"
    again = f"Tried again {in_future(failure.next_try, now)}."
    if failure.next_try <= now:
        again = "Tried again with the next look; `rotator run --once` looks now."
    cause = failure.reason.because(failure.detail).rstrip(". ")
    return f"{times} since {moment(failure.since)}: {cause}. {safe} {again}"


def _when(seen: TargetView, at: datetime, now: datetime) -> str:
    return f"{local(at, seen.target.policy.timezone)} ({in_future(at, now)})"


def target_document(seen: TargetView) -> dict[str, Any]:
    """Return what ``--json`` has.

    Fields of status:
        state: the first of these that applies: {State}
        retiring: the old keys. `stage` is one of {Stage}; `until` is its end, or null if it needs
            attention. If a key was last used after its `since`, an application still has it
        claim: the change in progress. If it is not finished at `until`, another process finishes it
        safe: what applications can use meanwhile, in one sentence
        findings: what you should know; `attention` marks what needs attention
    """
    served = ("hash", "minted_at", "secret_version", "minted_by_us", "expires_at")
    claim = fields_of(seen.claim, "kind", "holder", "started_at")
    if claim is not None:
        claim |= {"since": claim.pop("started_at"), "until": moment(seen.claim_ends)}
    return {
        "name": seen.target.name,
        "secret": str(seen.target.secret),
        "state": str(seen.state),
        "served": fields_of(seen.served, *served),
        **fields_of(seen, "next_due", "due_why"),
        "retiring": [_retiring_document(each) for each in seen.retiring],
        "hold": fields_of(seen.hold, "reason", "why", "by", "at", "until"),
        "claim": claim,
        "failure": failure_document(seen.failure),
        "safe": seen.safe,
        "findings": _findings(seen),
    }


def _retiring_document(entry: RetiringView) -> dict[str, Any]:
    return {
        "hash": entry.key.hash,
        **fields_of(entry.place, "stage", "until", "why"),
        **fields_of(entry.key, "since", "last_used_at"),
    }


def _findings(seen: TargetView) -> list[dict[str, Any]]:
    return [fields_of(each, "reason", "sentence", "key", "attention") for each in seen.findings]


def failure_document(failure: Failure | None) -> Any:
    return fields_of(failure, "reason", "detail", "since", "count", "next_try")


def plan_document(
    seen: TargetView, plan: Plan, error: Exception | None, next_has: Iterable[Attachment] = ()
) -> dict[str, Any]:
    """Return what ``--json`` has.

    Fields of plan:
        change: what rotator does now; null for nothing. One of {Change}. `Record` updates only the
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
        "change": plan.change.code if plan.change is not None else None,
        "needs": [need.code for need in plan.needs],
        "wake_at": moment(plan.wake_at),
        "next_due": moment(seen.next_due),
        "urgent": plan.urgent,
        "next_has": [fields_of(each, "kind", "id") for each in next_has],
        "findings": _findings(seen),
        "error": str(error) if error is not None else None,
    }
