"""The daemon's view of an account that has the sandbox's sample spending."""

import random
from datetime import timedelta

from rotator.adapters.openrouter.activity import parse_activity
from rotator.adapters.openrouter.errors import OpenRouterResponse
from rotator.adapters.openrouter.keys import KeyParser
from rotator.core.keys.model import SpendCounters
from rotator.core.monitoring.account_problems import AccountProblem, AccountReport, ProblemKind
from rotator.core.spending.account import summarize_account
from rotator.core.spending.accounting import advance_usage
from rotator.core.spending.activity import build_activity_report
from rotator.core.spending.anomalies import advance_history
from rotator.core.spending.budget_usage import BudgetUsage
from rotator.core.spending.credit import (
    CreditBalance,
    CreditReading,
    backfill_readings,
    compute_daily_spend,
)
from rotator.core.spending.key_alerts import check_key_limit
from rotator.core.spending.key_rule import KeyRule
from rotator.sandbox.openrouter import OpenRouterAccount
from rotator.sandbox.sample_spending import add_sample_spending
from tests.support.samples.builders import NOW


def find_anomaly(key, activity, now):
    """Return the open alert that a daemon would have, had it read the key on each of the days."""
    amounts = [*(day.credits for day in activity.sum_by_day().values()), key.credits.daily]
    history = None
    for index, amount in enumerate(amounts):
        total = key.credits.total - sum(amounts[index + 1 :])
        at = now - timedelta(days=len(amounts) - 1 - index)
        history = advance_history(history, SpendCounters(total, amount, total, total), at)
    if history is None or history.anomaly is None:
        return None
    summary = history.describe(history.anomaly, key.credits)
    return AccountProblem(kind=ProblemKind.UNUSUAL_SPENDING, summary=summary, key=key)


def spending_state(targets=(), now=NOW):
    """Return the options for `Sample.state`. Up to three `targets` get one of the sample's keys."""
    account = OpenRouterAccount(now=lambda: now, rng=random.Random(0))
    management_key = account.add_management_key()
    add_sample_spending(account, management_key)
    bearer = f"Bearer {management_key}"

    def respond(endpoint, argument):
        return OpenRouterResponse(200, {}, endpoint(bearer, argument), is_complete=True)

    hashes = {key["name"]: key["hash"] for key in account.list_keys(bearer, {})["data"]}
    keys = {
        hash_: KeyParser().parse_key_response(respond(account.get_key, hash_), hash_)
        for hash_ in hashes.values()
    }
    names = zip(targets, ("chat-backend", "code-review", "translations"), strict=False)
    served = {target: keys[hashes[name]] for target, name in names}
    usage = advance_usage(None, now, keys, {}, {name: [key.hash] for name, key in served.items()})
    credit = account.credits(bearer)["data"]
    activity = build_activity_report(parse_activity(respond(account.activity, {})), now)
    current = CreditReading(now, credit["total_usage"])
    readings = backfill_readings(current, [day.credits for day in activity.sum_by_day().values()])
    daily_spend = compute_daily_spend([*readings, current], current, usage)
    unmanaged = [key for key in keys.values() if key not in served.values()]
    problems = [check_key_limit(key, KeyRule(), (), now) for key in unmanaged]
    for key in unmanaged:
        rows = parse_activity(respond(account.activity, {"api_key_hash": key.hash}))
        problems.append(find_anomaly(key, build_activity_report(rows, now), now))
    return {
        "monitor_reports": {"sample": AccountReport(tuple(filter(None, problems)))},
        "account_spending": summarize_account(keys.values(), usage, served, "0" * 16),
        "activity": activity,
        "credit": CreditBalance(now, credit["total_credits"] - current.used, daily_spend),
        "budget_usage": {
            name: BudgetUsage(key.credits.monthly, key.credits.monthly, key.limit, key.limit_reset)
            for name, key in served.items()
        },
    }
