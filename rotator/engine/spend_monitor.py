"""Asks how long the account's credit lasts, and whether a target spends it much faster than before."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from math import inf

from rotator.core.keys.model import get_limit_period_start
from rotator.core.spending.anomalies import find_spend_anomalies, needs_last_month
from rotator.core.spending.credit import CreditBalance, compute_daily_spend
from rotator.core.spending.usage import format_period_name
from rotator.core.target import Target
from rotator.engine.context import Context, log
from rotator.engine.storage.audit import append_audit_event, audit_attention
from rotator.engine.storage.usage_reports import load_usage, read_period_usage
from rotator.errors import AuditUnavailableError, ServiceError
from rotator.ports import Clock, KeyIssuer


def read_credit(issuer: KeyIssuer, clock: Clock) -> CreditBalance | None:
    """Return what is left of the account's credit, or None if it bought none.

    Raises:
        ServiceError: OpenRouter did not answer.
    """
    left = issuer.credit()
    return CreditBalance(clock.now(), left) if left is not None else None


def poll_credit(context: Context) -> CreditBalance | None:
    """Do as `read_credit`, and see how long it lasts. If it has ended, or ends soon, note that once."""
    from rotator.events import AccountCredit, Phase, Result

    credit = read_credit(context.issuer, context.clock)
    if credit is None:
        return None
    credit = replace(credit, daily_spend=_estimate_daily_spend(context))
    trouble = credit.build_alerts()
    if context.fleet.findings.record("", frozenset((kind, None) for kind in trouble)):
        for text in trouble.values():
            log.warning("%s", text)
        event = AccountCredit(
            phase=Phase.OUTCOME,
            op=f"{context.new_id()}/credit",
            result=Result.FOUND,
            credit=round(credit.remaining, 2),
            per_day=round(credit.daily_spend, 2),
            ends_at=credit.runs_out_at or credit.observed_at,
        )
        with suppress(AuditUnavailableError):  # that is logged, and this is no change
            append_audit_event(context, event)
    return credit


def find_current_spend_anomalies(context: Context) -> dict[str, str]:
    """Return by target that it spends far more than before, if no configured limit bounds that spending.

    Raises:
        ServiceError: Vault or OpenRouter did not answer.
    """
    books, last_month = load_usage(context), None
    if books is None or books.observed_at < get_limit_period_start("daily", context.clock.now()):
        return {}
    if needs_last_month(books.observed_at):
        name = format_period_name(
            "monthly", get_limit_period_start("monthly", books.observed_at) - timedelta(days=1)
        )
        last_month = read_period_usage(context.ledgers, name)
    of_all, of_byok = (
        find_spend_anomalies(books, last_month),
        find_spend_anomalies(books, last_month, only_byok=True),
    )
    found: dict[str, str] = {}
    for target in context.fleet.index.find_targets({*of_all, *of_byok}):
        name, has_limit = target.name, target.key.limit not in (None, inf)
        if not has_limit and name in of_all:
            found[name] = (
                f"{of_all[name]}. It has no `limit` in the configuration: set one, or stop the program"
            )
        elif has_limit and name in of_byok and not _limit_counts_byok(context, target):
            found[name] = (
                f"{of_byok[name]}, through BYOK. Its limit does not count BYOK: set "
                "`include_byok_in_limit = true`, or stop the program"
            )
    return found


def _limit_counts_byok(context: Context, target: Target) -> bool:
    """Return the configured `include_byok_in_limit`, or else that of the served key."""
    if target.key.include_byok_in_limit is not None:
        return target.key.include_byok_in_limit
    served = context.fleet.index.served_key(target.name)
    key = context.issuer.get(served) if served is not None else None
    return key is not None and key.include_byok_in_limit


def poll_spend_anomalies(context: Context) -> dict[str, str]:
    """Do as `find_current_spend_anomalies`, and note what is new in the log and the audit trail."""
    found = find_current_spend_anomalies(context)
    for name, _ in context.fleet.findings.record("*", frozenset((each, None) for each in found)):
        log.warning("target %s: %s", name, found[name])
        with suppress(AuditUnavailableError):  # that is logged, and this is no change
            audit_attention(context, name, found[name])
    return found


def _estimate_daily_spend(context: Context) -> float:
    """Return what the account spends in a day. Books are not kept around midnight, when figures are unsure."""
    with suppress(ServiceError):
        if (books := load_usage(context)) is not None:
            week = format_period_name("weekly", books.observed_at - timedelta(days=7))
            return compute_daily_spend(books, read_period_usage(context.ledgers, week))
    return 0.0
