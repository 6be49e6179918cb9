"""Reports a limit that is reached or near: what it stops, until when, and how to raise it."""

from rotator.core.formatting import (
    format_exact_money,
    format_limit_argument,
    format_money,
    format_until_reset,
)
from rotator.core.keys.model import IssuedKey, get_limit_period_end
from rotator.core.ledger.console_limits import (
    find_guardrail_stop,
    find_lowered_limit,
    get_whole_amount,
)
from rotator.core.ledger.model import LimitWarning
from rotator.core.model.actions import Finding
from rotator.core.model.snapshot import Snapshot
from rotator.core.model.stops import Stop
from rotator.core.reasons import Reason
from rotator.core.spending.budget import resolve_limit
from rotator.core.spending.budget_usage import counts_all_keys
from rotator.core.spending.console_limits import runs_too_rarely
from rotator.core.spending.exemptions import is_shared_without_limit
from rotator.core.spending.limit_in_force import can_set_served_limit, check_lower_limit
from rotator.core.spending.limit_warnings import get_current_warning, get_warned_limit
from rotator.core.spending.remainders import find_pending_remainder
from rotator.core.spending.target_budgets import (
    build_enforced_budget,
    build_new_key_budget,
    build_reported_budget,
    find_shared_console_limit,
    has_configured_limit,
    has_spent_own_limit,
)
from rotator.core.spending.thresholds import describe_early_failure, describe_spending
from rotator.core.target import WARNING_THRESHOLDS_PERCENT, LimitReset

APPLY_LIMIT_ADVICE = (
    "After a manual edit, reload the daemon. Without a daemon, run `rotator run --once`"
)
"""Without this step, requests would fail until the next scheduled run.

The daemon is named first, because a daemon with the former configuration would restore the limit.
"""


def describe_exhausted_limit(snapshot: Snapshot) -> str:
    """Describe an exhausted limit and when it resets, or return "" if it is not exhausted."""
    budget, now = build_reported_budget(snapshot), snapshot.earliest_now
    if budget is None or not budget.is_exhausted():
        return ""
    until = format_until_reset(get_limit_period_end(budget.limit.reset, now))
    requests = "requests" if budget.limit_amount else "paid requests"
    return f"has spent {format_money(budget.total_spent)} of {format_exact_money(budget.limit_amount)}: {requests} are rejected {until}"


def describe_spent_console_limit(snapshot: Snapshot) -> str:
    """Warn that a new key has a console limit which the earlier keys have spent, or return ""."""
    if not find_shared_console_limit(snapshot) or not (budget := build_enforced_budget(snapshot)):
        return ""
    # A command does not look the old keys up again, but an earlier run has recorded their spending.
    warning = get_current_warning(snapshot)
    was_spent = warning is not None and (warning.share, warning.limit) == (100, budget.limit_amount)
    if not (was_spent or budget.is_exhausted()):
        return ""
    until = format_until_reset(get_limit_period_end(budget.limit.reset, snapshot.earliest_now))
    return (
        f"The earlier keys have spent the limit of {format_exact_money(budget.limit_amount)}, so the "
        f"next run may stop the new key {until}. {advise_higher_limit(snapshot)}"
    )


def describe_warning(snapshot: Snapshot, warning: LimitWarning, share: int) -> str:
    """Describe a current warning at the threshold `share`, as the rest of a sentence."""
    limit = get_warned_limit(snapshot, warning)
    text = "can spend nothing, because its key has a limit of $0"
    risk = ""
    if limit:
        scope = "" if counts_all_keys(snapshot) else " (counting only the served key)"
        text = describe_spending(share, warning.spent, format_exact_money(limit) + scope)
        risk = describe_early_failure(share, warning.spent, limit)
    lower = check_lower_limit(snapshot)
    advice = lower.detail if lower else ""
    if warning.share == 100 and (stop := describe_stop(snapshot)):
        return f"{text}. {stop}. {advice or advise_higher_limit(snapshot)}"
    shared = find_shared_console_limit(snapshot)
    if warning.share == 100 and shared is not None and runs_too_rarely(snapshot, shared):
        return (
            f"{text}. rotator does not stop its keys, because it runs too rarely to restore their "
            "limits soon after the reset. To enforce the limit, run rotator at least hourly."
        )
    if risk and can_set_served_limit(snapshot):
        advice = advice or advise_higher_limit(snapshot)
    if advice and risk:
        return f"{text}. {advice} {risk}."
    return ". ".join(filter(None, (text, advice, risk)))


def format_stop_end(snapshot: Snapshot) -> str:
    """Return how long a reached limit stops the served key, such as ``until 1 January``."""
    return _format_until(snapshot, build_limit_stop(snapshot, Reason.LIMIT_SPENT))


def build_limit_stop(snapshot: Snapshot, reason: Reason) -> Stop:
    """Return the stop of a target that is known to have reached its limit."""
    return _build_stop(snapshot, reason, *_get_reached_limit(snapshot))


def _build_stop(
    snapshot: Snapshot, reason: Reason, amount: float | None, reset: LimitReset | None
) -> Stop:
    ends_at = get_limit_period_end(reset, snapshot.earliest_now) if amount != 0 else None
    return Stop(reason, amount, reset, ends_at)


def _format_until(snapshot: Snapshot, stop: Stop) -> str:
    until = stop.until
    if stop.ends_at is None or has_configured_limit(snapshot):
        return until
    # An exempt key's successor starts from zero, unless the configured limit is spent too.
    key = snapshot.find_served_key()
    budget = build_new_key_budget(snapshot, key)
    is_renewed = budget is not None and key is not None and not budget.is_exhausted()
    return f"{until} or the next rotation" if is_renewed else until


def describe_stop(snapshot: Snapshot) -> str:
    """Return how a limit has stopped the served key and until when, or "" if it has not."""
    until = format_stop_end(snapshot)
    deactivation = snapshot.ledger.deactivation
    if deactivation is not None and deactivation.why is Reason.OVER_LIMIT:
        return f"Its key is disabled {until}"
    return f"Its paid requests are rejected {until}" if check_limit_exhausted(snapshot) else ""


def advise_higher_limit(snapshot: Snapshot) -> str:
    """Return how to raise the served key's limit, and how to make that take effect now."""
    if snapshot.target.is_customer:
        return "To raise the limit, use `rotator customer set` with --limit or --plan."
    if not can_set_served_limit(snapshot):
        return f"`rotator check {snapshot.target.name}` shows how to raise the limit."
    _, reset = _get_reached_limit(snapshot)
    amount = format_limit_argument("AMOUNT", reset)
    name = snapshot.target.name
    command = f"`rotator add --name {name} --limit {amount}`"
    # An edit of `key.limit` may not reach a key that has its own limit or a lifetime limit.
    edit = "" if reset is None or not has_configured_limit(snapshot) else " or edit `key.limit`"
    is_lowered = snapshot.served and find_lowered_limit(snapshot.ledger, snapshot.served.hash)
    note = "OpenRouter's console shows only the served key's share. " if is_lowered else ""
    return f"{note}To raise the limit, run {command}{edit}. {APPLY_LIMIT_ADVICE}."


def _get_reached_limit(snapshot: Snapshot) -> tuple[float | None, LimitReset | None]:
    """Return the limit's amount and period, even if the served key was not looked up."""
    if warning := get_current_warning(snapshot):
        return warning.limit, warning.reset
    key = snapshot.find_served_key() or (snapshot.served.terms if snapshot.served else None)
    limit = resolve_limit(snapshot.target.key, key)
    return limit.amount, limit.reset


def check_limit_exhausted(snapshot: Snapshot) -> Finding | None:
    """Return a finding if requests are rejected because a limit is reached.

    The served key's own figures count even before a warning is recorded. The recorded warning
    counts too, because most reconciles in the daemon do not look the key up. A target that has no
    served key, is deactivated or is no longer configured gets no finding.
    """
    if snapshot.served is None or snapshot.ledger.deactivation or not snapshot.target.is_configured:
        return None
    key = snapshot.find_served_key()
    if key and key.is_limit_exhausted and find_pending_remainder(snapshot):
        return Finding(Reason.ADVANCE_SPENT)
    is_configured = has_configured_limit(snapshot)
    if is_configured and is_shared_without_limit(snapshot) and not (key and key.is_limit_exhausted):
        return None
    stop = find_guardrail_stop(snapshot.ledger, snapshot.served.hash, key, snapshot.earliest_now)
    if stop is not None and snapshot.target.key.limit is None:
        is_spent = snapshot.target.is_customer and key is not None and key.is_limit_exhausted
        # `guardrail_budgets` reports an application's stop.
        return (
            _build_limit_reached_finding(snapshot, stop.whole, stop.reset, "") if is_spent else None
        )
    if _outlasts_console_limit(snapshot):
        return None
    source = "" if is_configured else " The limit is set on the key at OpenRouter."
    warning = get_current_warning(snapshot)
    if warning is not None and warning.share >= WARNING_THRESHOLDS_PERCENT[-1]:
        limit = get_warned_limit(snapshot, warning)
        return _build_limit_reached_finding(snapshot, limit, warning.reset, source)
    budget = build_reported_budget(snapshot)
    # Without a lookup, the figures are old and the period is a guess. A limit of 0 needs neither.
    if budget and budget.is_exhausted() and (key or budget.limit_amount == 0):
        reset = budget.limit.reset
        return _build_limit_reached_finding(snapshot, budget.limit_amount, reset, source)
    if key and get_whole_amount(snapshot.ledger, key.hash, key) != key.limit:
        return _check_unrestored_limit(key)
    if key is None or key.limit is None or not has_spent_own_limit(snapshot):
        return None
    source = " The key has this limit at OpenRouter, and the configured limit is higher."
    return _build_limit_reached_finding(snapshot, key.limit, key.limit_reset, source)


def _outlasts_console_limit(snapshot: Snapshot) -> bool:
    """Return whether the served key can spend, whatever the keys that share its limit have spent."""
    if (shared := find_shared_console_limit(snapshot)) is None:
        return False
    key = snapshot.find_served_key()
    return not key.is_limit_exhausted if key is not None else runs_too_rarely(snapshot, shared)


def _check_unrestored_limit(key: IssuedKey) -> Finding | None:
    """Return a finding if a key is stopped by a lowered limit that the next run restores."""
    detail = (
        "Requests are rejected, because rotator has not restored the limit that it lowered. "
        "Run `rotator run --once`, or start or reload the daemon."
    )
    return Finding(Reason.LIMIT_SPENT, detail) if key.is_limit_exhausted else None


def _build_limit_reached_finding(
    snapshot: Snapshot, limit: float, reset: LimitReset | None, source: str
) -> Finding:
    """Build the finding that requests are rejected until the limit resets.

    `source` is text that is appended to the message verbatim. For a lifetime limit or a limit of 0,
    the finding says that the limit must be raised.
    """
    stop = _build_stop(snapshot, Reason.LIMIT_SPENT, limit, reset)
    requests = "Requests" if limit else "Paid requests"  # a limit of 0 still allows free models
    detail = f"{format_exact_money(limit)} limit reached. {requests} are rejected {_format_until(snapshot, stop)}.{source}"
    # A customer's spent limit is routine, and a configured limit of 0 is deliberate. A lower limit
    # in force has its own finding, with other advice.
    is_intended = snapshot.target.is_customer or snapshot.target.key.limit == 0
    if not is_intended and check_lower_limit(snapshot) is None:
        detail += f" {advise_higher_limit(snapshot)}"
    return Finding(Reason.LIMIT_SPENT, detail, stop=stop)
