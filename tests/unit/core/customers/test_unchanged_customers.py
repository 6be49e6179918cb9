"""A sync evaluates one sample of the customers who do not change, with the same result."""

import json
from collections import Counter
from copy import replace
from datetime import timedelta
from random import Random

import pytest

from rotator.core.customers import roster as roster_module
from rotator.core.customers import sync
from rotator.core.customers.group import CustomerPlan
from rotator.core.customers.roster import Roster, decode_roster, encode_roster, fit_to_size_limit
from rotator.core.customers.settings import LimitIncrease
from rotator.core.customers.stale_writes import replay_list_versions
from rotator.core.keys.model import SpendCounters
from rotator.core.ledger.model import SpendingReading
from rotator.core.target import KeySettings
from tests.support.samples.builders import DAY, HOUR, NOW
from tests.support.samples.customers import GROUP

IDS = [*(f"c{number}" for number in range(16)), "not valid"]
PLANS = {
    "free": CustomerPlan(0.5, "monthly"),
    "pro": CustomerPlan(50.0, "monthly", "fast"),
    "credit": CustomerPlan(prepaid=True),
}


def random_group(rng):
    """Return the group after a change of the configuration."""
    plans = {name: plan for name, plan in PLANS.items() if rng.random() < 0.85}
    if "pro" in plans:
        plans["pro"] = replace(plans["pro"], limit=rng.choice([50.0, 5.0, 0.0]))
    return replace(
        GROUP,
        plans=plans if rng.random() < 0.6 else {},
        policies=GROUP.policies if rng.random() < 0.8 else {"standard": GROUP.policies["standard"]},
        key=KeySettings(limit=rng.choice([20.0, None]), limit_reset=rng.choice(["monthly", None])),
        max_limit=rng.choice([500.0, 30.0, None]),
        is_primary=rng.random() < 0.9,
    )


def random_entry(rng, now):
    """Return a list entry, which may be invalid."""
    day = f"{now + rng.choice([-1, 1, 2, 4]) * DAY:%Y-%m-%d}"
    choices = {
        "state": [
            *("active", "suspended", "ended", "paused"),
            *(f"active until {day} then ended", f"suspended until {day} then active"),
        ],
        "plan": [*PLANS, "default", "gold", f"pro until {day} then free"],
        "limit": [1, 0, 40, 600, "unlimited", "default", [1], f"40 until {day} then 0"],
        "limit_reset": ["daily", "never", "default", None],
        "policy": ["fast", "default"],
    }
    return {name: rng.choice(values) for name, values in choices.items() if rng.random() < 0.4}


def vary(rng, entry):
    """Return the entry or a variant that is easily mistaken for it."""
    variants = [
        json.dumps(entry),
        entry | {"email": f"{rng.random()}@example.com"},
        entry | {"status": "suspended"},
        entry | {"limit": True},
        entry | {"limit": 1},
        "no object",
    ]
    return rng.choice(variants) if rng.random() < 0.3 else entry


def random_options(rng, now):
    """Return what an operator's command adds to a sync, and the customers' spending."""
    spent = {
        name: SpendingReading(
            now, SpendCounters(*[rng.choice([0.0, 45.0, 590.0])] * 4), SpendCounters()
        )
        for name in rng.sample(IDS, rng.choice([0, 8]))
    }
    increase = rng.choice([LimitIncrease(60.0, now + DAY), None])
    return {
        "spent": spent,
        "exempt_ids": rng.sample(IDS, rng.choice([0, 0, 2])),
        "release_deferred": rng.random() < 0.1,
        "limit_increases": dict.fromkeys(rng.sample(IDS, rng.choice([0, 0, 3])), increase),
    }


def run_history(seed, monkeypatch):
    """Compare both evaluations at each step of a random history. Yield the kinds of the results."""
    rng = Random(seed)
    group = random_group(rng)
    roster, now, lists = Roster(), NOW, [{}]
    for _ in range(25):
        now += rng.choice([timedelta(), HOUR, DAY, 3 * DAY])
        if rng.random() < 0.2:
            group = random_group(rng)
        # Several customers get the same entry, because that is when a sample stands for others.
        entry = random_entry(rng, now)
        fields = {name: value for name, value in lists[-1].items() if rng.random() < 0.97}
        fields |= {name: vary(rng, entry) for name in rng.sample(IDS, rng.choice([0, 2, 8]))}
        lists.append(rng.choice(lists[-4:]) if rng.random() < 0.2 else fields)
        options = random_options(rng, now)

        result = sync.sync_roster(group, roster, lists[-1], now, **options)
        replayed = replay_list_versions(group, roster, lists[-2:], now)
        with monkeypatch.context() as patch:
            patch.setattr(sync._UnchangedCustomers, "find", lambda *_: None)
            assert sync.sync_roster(group, roster, lists[-1], now, **options) == result, seed
            assert replay_list_versions(group, roster, lists[-2:], now) == replayed, seed

        customers = result.roster.customers
        assert list(group.build_targets(result.roster)) == [
            group.build_target(name, customer) for name, customer in customers.items()
        ]
        assert decode_roster(encode_roster(result.roster)) == result.roster
        kinds = {
            "unchanged": any(customers[name] is roster.customers.get(name) for name in customers),
            "error": result.errors.keys() & customers.keys(),
            "deferred": result.deferred_stops,
            "overridden": result.overridden_by_plan,
            "forgotten": roster.customers.keys() - customers.keys(),
            "stale write": replayed[2],
        }
        yield from (kind for kind, occurred in kinds.items() if occurred)
        roster = replace(result.roster, write_history=replayed[0].write_history)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(10), pytest.param(range(10, 150), marks=pytest.mark.full)], ids=["few", "many"]
)
def test_the_result_equals_that_of_evaluating_every_customer(seeds, monkeypatch):
    kinds = Counter(kind for seed in seeds for kind in run_history(seed, monkeypatch))
    assert len(kinds) == 6, f"the histories lack a kind of result: {kinds}"


def test_customers_who_do_not_change_are_neither_evaluated_nor_encoded(monkeypatch):
    group = replace(GROUP, plans=PLANS)
    fields = {f"c{number}": {"plan": "pro", "email": f"{number}@a.test"} for number in range(100)}
    before = sync.sync_roster(group, Roster(), fields, NOW).roster
    evaluate, evaluated = sync._evaluate_customer, []

    def record(group, name, *arguments, **options):
        evaluated.append(name)
        return evaluate(group, name, *arguments, **options)

    monkeypatch.setattr(sync, "_evaluate_customer", record)
    monkeypatch.delattr(roster_module, "_encode_customers")
    result = fit_to_size_limit(before, sync.sync_roster(group, before, fields, NOW + DAY))
    assert (result.roster, evaluated) == (before, ["c0"])


def test_an_invalid_value_is_not_mistaken_for_an_equal_valid_one():
    before = sync.sync_roster(GROUP, Roster(), {"a": {"limit": 1}, "b": {"limit": 1}}, NOW).roster
    result = sync.sync_roster(GROUP, before, {"a": {"limit": 1}, "b": {"limit": True}}, NOW)
    assert list(result.errors) == ["b"]
