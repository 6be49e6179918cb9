"""A year of plan changes, limit increases, removed plans and replaced customer lists."""

from collections import defaultdict
from datetime import datetime, timedelta

import pytest

from rotator.core.keys.model import get_limit_period_start
from rotator.core.target import KeySettings, Target
from tests.support.engine.spending_targets import INEXACT_FOR
from tests.support.tiers import FULL
from tests.unit.engine.customers.shop import PER_HOUR, Shop

DAYS = 365 if FULL else 20


@pytest.mark.slow
@pytest.mark.full
def test_no_customer_overspends_the_effective_limit_however_plans_change() -> None:
    shop = Shop(seed=3)
    year = shop.year
    over: dict[tuple[str, datetime, datetime], float] = defaultdict(float)
    settings: dict[str, KeySettings] = {}
    changed_at: dict[str, datetime] = {}

    def spends(target: Target, amount: float) -> None:
        """Sum the spending above the current limit, except what an earlier limit allowed.

        Each change starts a new sum, because a customer who returns to a lower plan in the same
        period has the higher limit until a poll again.
        """
        if settings.get(target.name) != target.key:
            settings[target.name], changed_at[target.name] = target.key, year.now
        period_start = get_limit_period_start(target.key.resolve_limit_reset(None), year.now)
        days = year.spent[target.name].items()
        spent = sum(daily_amount for day, daily_amount in days if day >= period_start.date())
        beyond = spent - (target.key.limit or 0.0)
        over[target.name, changed_at[target.name], period_start] += min(amount, max(0.0, beyond))

    year.on_spend = spends
    changes = [
        "choose_plan",
        "own_limit",
        "raise",
        "raise",
        "new_price",
        "sale",
        "plan_vanishes",
        "replace_list",
    ]
    for _ in range(2 * DAYS):
        shop.change(shop.rng.choice(changes))
        year.run_until(year.now + timedelta(hours=12), rotate=0.01)
        shop.sync()
    print(shop.done, max(over.values()), year.longest_poll_gap)
    assert (
        0
        < max(over.values())
        <= PER_HOUR * ((year.longest_poll_gap + INEXACT_FOR) / timedelta(hours=1))
    )
    assert all(shop.done[change] for change in changes)
    assert shop.done["release"] > 1
