"""Reads the account's credits, and forecasts how long they will last."""

from collections.abc import Sequence
from contextlib import suppress
from copy import replace

from rotator.core.spending.credit import (
    CreditBalance,
    CreditReading,
    add_reading,
    compute_daily_spend,
)
from rotator.engine.context import Context, log
from rotator.engine.storage.audit import append_audit_event
from rotator.engine.storage.credit_readings import read_credit_readings, record_credit_reading
from rotator.engine.storage.usage_reports import load_usage
from rotator.errors import AuditUnavailableError, ServiceError
from rotator.ports import Clock, KeyIssuer
lazy from rotator.events import AccountCredit, Phase, Result


def read_credit(issuer: KeyIssuer, clock: Clock, context: Context | None) -> CreditBalance | None:
    """Return the account's credits, or None if it has no balance. Stores nothing.

    Args:
        context: provides the stored readings for the forecast. None if the store is unusable.

    Raises:
        ServiceError: the request to OpenRouter failed.
    """
    totals = issuer.credit_totals()
    readings = read_credit_readings(context) if context is not None else ()
    credit = totals.to_balance(clock.now(), readings)
    if credit is None or context is None:
        return credit
    current = CreditReading(credit.observed_at, totals.used, totals.grant_used)
    return _forecast(context, credit, current, add_reading(readings, current))


def _forecast(
    context: Context,
    credit: CreditBalance,
    current: CreditReading,
    readings: Sequence[CreditReading],
) -> CreditBalance:
    usage = None
    with suppress(ServiceError):
        usage = load_usage(context)
    return replace(credit, daily_spend=compute_daily_spend(readings, current, usage))


def poll_credit(context: Context) -> CreditBalance | None:
    """Return what `read_credit` returns, and store the day's reading.

    If the credits are exhausted or will be soon, this is logged and audited once.
    """
    totals = context.issuer.credit_totals()
    readings = () if totals.bought or totals.granted else read_credit_readings(context)
    if (credit := totals.to_balance(context.clock.now(), readings)) is None:
        return None
    current = CreditReading(credit.observed_at, totals.used, totals.grant_used)
    credit = _forecast(context, credit, current, record_credit_reading(context, current))
    problems = credit.report().problems
    kinds = frozenset((problem.kind.name, None) for problem in problems)
    if context.fleet.findings.record("", kinds):
        for problem in problems:
            log.warning("%s", problem.text)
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
