"""Asks how long the account's credit lasts, and whether a target spends it much faster than before."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from math import inf

from rotator.core.keys.model import window_start
from rotator.core.spending.anomalies import needs_last_month, runaways
from rotator.core.spending.credit import Credit, per_day
from rotator.core.spending.usage import name_of
from rotator.core.target import Target
from rotator.engine.context import Context, log
from rotator.engine.storage.audit import append, note_attention
from rotator.engine.storage.usage_reports import open_books, read_period
from rotator.errors import AuditUnavailable, ServiceError
from rotator.ports import Clock, KeyIssuer


def read_credit(issuer: KeyIssuer, clock: Clock) -> Credit | None:
    """Return what is left of the account's credit, or None if it bought none.

    Raises:
        ServiceError: OpenRouter did not answer.
    """
    left = issuer.credit()
    return Credit(clock.now(), left) if left is not None else None


def look_at_credit(context: Context) -> Credit | None:
    """Do as `read_credit`, and see how long it lasts. If it has ended, or ends soon, note that once."""
    from rotator.events import AccountCredit, Phase, Result

    credit = read_credit(context.issuer, context.clock)
    if credit is None:
        return None
    credit = replace(credit, per_day=_pace(context))
    trouble = credit.trouble()
    if context.fleet.findings.record("", frozenset((kind, None) for kind in trouble)):
        for text in trouble.values():
            log.warning("%s", text)
        event = AccountCredit(
            phase=Phase.OUTCOME,
            op=f"{context.draw()}/credit",
            result=Result.FOUND,
            credit=round(credit.left, 2),
            per_day=round(credit.per_day, 2),
            ends_at=credit.ends_at or credit.at,
        )
        with suppress(AuditUnavailable):  # that is logged, and this is no change
            append(context, event)
    return credit


def runaways_now(context: Context) -> dict[str, str]:
    """Return by target that it spends far more than before, if no configured limit bounds that spending.

    Raises:
        ServiceError: Vault or OpenRouter did not answer.
    """
    books, last_month = open_books(context), None
    if books is None or books.at < window_start("daily", context.clock.now()):
        return {}
    if needs_last_month(books.at):
        name = name_of("monthly", window_start("monthly", books.at) - timedelta(days=1))
        last_month = read_period(context.ledgers, name)
    of_all, of_byok = runaways(books, last_month), runaways(books, last_month, only_byok=True)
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


def look_for_runaways(context: Context) -> dict[str, str]:
    """Do as `runaways_now`, and note what is new in the log and the audit trail."""
    found = runaways_now(context)
    for name, _ in context.fleet.findings.record("*", frozenset((each, None) for each in found)):
        log.warning("target %s: %s", name, found[name])
        with suppress(AuditUnavailable):  # that is logged, and this is no change
            note_attention(context, name, found[name])
    return found


def _pace(context: Context) -> float:
    """Return what the account spends in a day. Books are not kept around midnight, when figures are unsure."""
    with suppress(ServiceError):
        if (books := open_books(context)) is not None:
            week = name_of("weekly", books.at - timedelta(days=7))
            return per_day(books, read_period(context.ledgers, week))
    return 0.0
