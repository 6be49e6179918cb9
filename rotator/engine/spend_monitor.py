"""Monitors how long the account's credits will last, and the limits of unmanaged and exempt keys."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.model.alerts import AlertSet
from rotator.core.model.snapshot import Snapshot
from rotator.core.spending.credit import CreditBalance, CreditReading, compute_daily_spend
from rotator.core.spending.key_alerts import (
    EXEMPT_SUBJECT_PREFIX,
    UNMANAGED_SUBJECT_PREFIX,
    build_exempt_key_alerts,
    build_unmanaged_key_alerts,
)
from rotator.core.spending.key_rule import KeyRule
from rotator.engine.context import Context, log
from rotator.engine.observation.key_listing import AccountListing
from rotator.engine.observation.known_files import read_optional_record
from rotator.engine.storage.audit import append_audit_event
from rotator.engine.storage.credit_readings import record_credit_reading
from rotator.engine.storage.usage_reports import load_usage
from rotator.errors import AuditUnavailableError, ServiceError
from rotator.ports import Clock, KeyIssuer


def read_credit(issuer: KeyIssuer, clock: Clock) -> CreditBalance | None:
    """Return the account's remaining credits, or None if it never bought any.

    Raises:
        ServiceError: the request to OpenRouter failed.
    """
    remaining = issuer.credit()
    return CreditBalance(clock.now(), remaining) if remaining is not None else None


def poll_credit(context: Context) -> CreditBalance | None:
    """Return the credit balance with the estimated daily spending, or None as `read_credit` does.

    If the credits are exhausted or will be soon, this is logged and audited once.
    """
    from rotator.events import AccountCredit, Phase, Result

    bought, used = context.issuer.credit_totals()
    if not bought:
        return None
    current = CreditReading(context.clock.now(), used)
    readings = record_credit_reading(context, current)
    usage = None
    with suppress(ServiceError):
        usage = load_usage(context)
    credit = CreditBalance(current.at, bought - used, compute_daily_spend(readings, current, usage))
    alerts = credit.build_alerts()
    if context.fleet.findings.record("", frozenset((kind, None) for kind in alerts)):
        for message in alerts.values():
            log.warning("%s", message)
        event = AccountCredit(
            phase=Phase.OUTCOME,
            op=f"{context.new_id()}/credit",
            result=Result.FOUND,
            credit=round(credit.remaining, 2),
            per_day=round(credit.daily_spend, 2),
            ends_at=credit.runs_out_at or credit.observed_at,
        )
        # The error is already logged, and no change depends on this event.
        with suppress(AuditUnavailableError):
            append_audit_event(context, event)
    return credit


def collect_key_alerts(
    context: Context,
    snapshots: Iterable[Snapshot],
    account: AccountListing,
    *,
    unmanaged: bool,
    notify_at: tuple[int, ...],
    rule: KeyRule | None = None,
) -> dict[str, AlertSet]:
    """Return the alerts about exempt keys, and optionally unmanaged keys, from a listing.

    A subject that the listing does not cover is left out, so that its alerts stay as they are.
    The priority of an alert about an unmanaged key is the key's spending in this month.
    """
    now = account.started_at
    alerts: dict[str, dict[str, str]] = {}
    for snapshot in snapshots:
        target, ledger = snapshot.target, snapshot.observed_ledger.ledger
        served = ledger.served if ledger is not None and target.is_configured else None
        if served is not None and served.limit_kept and served.hash in account.keys:
            alerts[EXEMPT_SUBJECT_PREFIX + target.name] = build_exempt_key_alerts(
                target, served, account.keys[served.hash], now
            )
    priorities: dict[str, dict[str, float]] = {}
    for key in account.keys.values() if unmanaged else ():
        subject = f"{UNMANAGED_SUBJECT_PREFIX}{key.workspace_id} {key.hash[0]}"
        texts = alerts.setdefault(subject, {})
        if rule is not None and rule.should_disable(key):
            continue  # The rule reports that it has disabled the key, or why it could not.
        if (found := build_unmanaged_key_alerts(key, notify_at, now)) and is_unmanaged(
            context, key
        ):
            texts.update(found)
            spent = (key.credits.monthly or 0.0) + (key.byok.monthly or 0.0)
            priorities.setdefault(subject, {}).update(dict.fromkeys(found.values(), spent))
    return {
        subject: AlertSet(now, texts, priorities=priorities.get(subject, {}))
        for subject, texts in alerts.items()
    }


def is_unmanaged(context: Context, key: IssuedKey) -> bool:
    """Return whether a key belongs neither to a target nor to another installation."""
    index, marker = context.fleet.index, parse_marker(key.name)
    if marker is not None and (
        marker.installation != context.identity.installation or index.find_target(marker.target)
    ):
        return False
    if index.is_tracked_by_configured_target(key.hash):
        return False
    # Another configuration may have a target that this one lacks, unless `remove` has kept the key.
    entries = index.peer_entries("", [key.hash]).get(key.hash, ())
    with suppress(ServiceError):
        return all(key.hash in read_optional_record(context, old.target).kept for old in entries)
    return False
