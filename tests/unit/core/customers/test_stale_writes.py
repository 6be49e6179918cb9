"""Detecting an outdated customer list by the changes that it reverts."""

from collections.abc import Callable, Mapping
from copy import replace
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any

import pytest

from rotator.core.customers.group import CustomerPlan, Group
from rotator.core.customers.roster import Roster
from rotator.core.customers.settings import Customer
from rotator.core.customers.stale_writes import (
    extend_write_history,
    find_reverted_customers,
    replay_list_versions,
    restore_listed_credit,
    restore_roster_settings,
)
from rotator.core.customers.sync import sync_roster
from rotator.core.target import AccessState, KeySettings, RotationPolicy, SafetyThreshold
from tests.support.tables import cases

NOW = datetime(2026, 12, 1, tzinfo=UTC)
PRICES = {"free": 2.0, "pro": 50.0, "max": 200.0}
GROUP = Group(
    name="customers",
    members=("secret/customers",),
    secret="secret/keys/{member}",
    field="KEY",
    policy="standard",
    policies={"standard": RotationPolicy()},
    key=KeySettings(),
    max_limit=None,
    max_ended=SafetyThreshold(count=1_000_000),
    plans={name: CustomerPlan(limit=price) for name, price in PRICES.items()},
)
PLANLESS = replace(GROUP, plans={})

List = dict[str, dict[str, Any]]


def sync_and_record(roster: Roster, fields: Mapping[str, Any], group: Group = GROUP) -> Roster:
    after = sync_roster(group, roster, fields, NOW).roster
    return replace(after, write_history=extend_write_history(roster, after))


def roster_after(*lists: Mapping[str, Any], group: Group = GROUP) -> Roster:
    """Sync the given customer lists in order, and return the roster."""
    roster = Roster()
    for customer_list in lists:
        roster = sync_and_record(roster, customer_list, group)
    return roster


ON, OFF, GONE = ({"state": state} for state in ("active", "suspended", "ended"))
FOUR = dict.fromkeys(("acme", "beta", "gamma", "delta"), ON)
CHANGED = (FOUR, FOUR | {"acme": OFF}, FOUR | {"acme": OFF, "beta": GONE})


def test_a_list_that_reverts_several_writes_is_stale() -> None:
    roster = roster_after(*CHANGED)
    assert find_reverted_customers(GROUP, roster, FOUR) == {"acme", "beta"}
    assert restore_roster_settings(GROUP, roster, FOUR, {"acme", "beta"}) == CHANGED[-1]


@pytest.mark.parametrize(
    "written",
    [
        CHANGED[-1],
        CHANGED[-1] | {"acme": ON},
        FOUR | {"beta": GONE},
        CHANGED[-1] | {"gamma": OFF},
        {"gamma": ON},
        {},
    ],
)
def test_a_list_that_does_not_revert_several_writes_is_not_stale(
    written: Mapping[str, Any],
) -> None:
    assert not find_reverted_customers(GROUP, roster_after(*CHANGED), written)


@pytest.mark.parametrize(
    ("change", "access"),
    [({"leaked": "a" * 12}, AccessState.SUSPENDED), ({"plan": "pro"}, AccessState.ACTIVE)],
)
def test_a_reported_leak_does_not_confirm_a_stale_entry(change, access):
    lists = [FOUR, FOUR | {"acme": ON | change}]
    roster, corrected, _ = replay_list_versions(GROUP, roster_after(*CHANGED), lists, NOW)
    assert roster.customers["acme"].access is access
    assert corrected["acme"].items() >= change.items()


def test_reverting_a_single_write_is_not_stale() -> None:
    assert not find_reverted_customers(
        GROUP, roster_after(FOUR, FOUR | {"acme": OFF, "beta": OFF}), FOUR
    )


def test_a_list_that_includes_a_newly_added_customer_is_not_stale() -> None:
    roster = roster_after(*CHANGED, {**CHANGED[-1], "new": ON})
    assert find_reverted_customers(GROUP, roster, FOUR) == {"acme", "beta", "new"}
    assert not find_reverted_customers(GROUP, roster, {**FOUR, "new": ON})


def test_a_newly_added_customer_is_not_the_one_difference_that_a_stale_list_may_have():
    third = CHANGED[-1] | {"gamma": OFF}
    roster = roster_after(*CHANGED, third, third | {"new": ON})
    assert not find_reverted_customers(GROUP, roster, FOUR | {"new": ON})


@pytest.mark.parametrize("gamma", [{"gamma": OFF}, {"gamma": "unparsable"}, {}])
def test_a_list_that_does_not_revert_the_latest_of_three_writes_is_not_stale(gamma):
    roster = roster_after(*CHANGED, CHANGED[-1] | {"gamma": OFF})
    assert not find_reverted_customers(GROUP, roster, {"acme": ON, "beta": ON} | gamma)


def test_the_history_may_name_a_customer_who_has_been_forgotten():
    roster = roster_after(FOUR | {"beta": {"plan": "pro"}}, FOUR | {"beta": GONE})
    assert not find_reverted_customers(GROUP, replace(roster, customers={}), {"acme": ON})


def test_the_one_new_change_in_a_stale_list_is_kept() -> None:
    lists = [FOUR]
    for name in ("acme", "beta", "gamma"):
        lists.append(lists[-1] | {name: OFF})
    lists.append(lists[-1] | {"delta": {"state": "active", "plan": "pro"}})
    written = FOUR | {"delta": {"state": "active", "plan": "free"}}
    assert find_reverted_customers(GROUP, roster_after(*lists), written) == {
        "acme",
        "beta",
        "gamma",
    }


def test_reverted_limits_are_detected_like_other_settings() -> None:
    first = {name: {"limit": 5} for name in ("acme", "beta")} | {"gamma": {}}
    lowered = first | {"acme": {"limit": 1, "limit_reset": "daily"}}
    suspended = lowered | {"gamma": {"state": "suspended"}}
    roster = roster_after(first, lowered, suspended, group=PLANLESS)
    assert find_reverted_customers(PLANLESS, roster, first) == {"acme", "gamma"}
    restored = restore_roster_settings(PLANLESS, roster, first, {"acme", "gamma"})
    assert sync_and_record(roster, restored, PLANLESS).customers == roster.customers


TRIAL = CustomerPlan(3.0, "never")
LIFETIME = replace(
    GROUP, plans={**GROUP.plans, "trial": TRIAL, "credit": CustomerPlan(prepaid=True)}
)


def scheduled(first, then, **settings):
    return {"plan": f"{first} until 2026-12-02 then {then}", **settings}


class History:
    """A list with acme and beta, whose changes are synced one at a time."""

    def __init__(self, beta):
        self.group = LIFETIME
        self.now = NOW
        self.roster = Roster()
        self.first = self.fields = {"acme": ON, "beta": ON | beta}
        self.write()

    def write(self, **changes):
        """Change entries, and return the customers for whom that is undone."""
        return self.upload({name: old | changes.get(name, {}) for name, old in self.fields.items()})

    def upload(self, fields):
        self.roster, self.fields, undone = replay_list_versions(
            self.group, self.roster, [fields], self.now
        )
        return undone

    def next_day(self, trial=TRIAL):
        self.group = replace(LIFETIME, plans={**LIFETIME.plans, "trial": trial})
        self.now += timedelta(days=1)
        self.write()


plan_changes = cases(
    ("beta", "trial"),
    {
        "a trial ends": (scheduled("trial", "free"), TRIAL),
        "a trial begins": (scheduled("free", "trial"), TRIAL),
        "no plan follows a trial": (scheduled("trial", "default"), TRIAL),
        "credit begins": (scheduled("pro", "credit", limit=20), TRIAL),
        "credit follows a trial": (scheduled("trial", "credit"), TRIAL),
        "a trial follows credit": (scheduled("credit", "trial", limit=20), TRIAL),
        "an edited amount": ({"plan": "trial"}, CustomerPlan(4.0, "never")),
        "an edited period": ({"plan": "trial"}, CustomerPlan(3.0, "daily")),
    },
)


@plan_changes
@pytest.mark.parametrize(
    "writes",
    [
        [{"acme": OFF}],
        [{"acme": OFF, "beta": OFF}],
        [{"acme": OFF}, {"beta": OFF}, {"beta": ON}],
    ],
)
def test_a_limit_that_a_plan_has_changed_is_no_second_write(beta, trial, writes):
    history = History(beta)
    for changes in writes:
        history.write(**changes)
    history.next_day(trial)
    assert not history.write(acme=ON, beta=ON)


@plan_changes
def test_a_limit_that_a_plan_has_changed_hides_no_stale_list(beta, trial):
    history = History(beta)
    history.write(acme=OFF)
    history.write(beta=OFF)
    history.next_day(trial)
    assert history.upload(history.first) == {"acme", "beta"}


def test_a_plan_that_was_edited_twice_is_no_second_write():
    history = History({"plan": "trial"})
    history.write(acme=OFF)
    for amount in (4.0, 5.0):
        history.next_day(CustomerPlan(amount, "never"))
    assert not history.write(acme=ON)


@pytest.mark.parametrize(
    "plan", [{"plan": "credit"}, scheduled("pro", "credit"), scheduled("trial", "credit")]
)
def test_a_top_up_shows_whether_a_list_is_stale(plan):
    history = History(plan | {"limit": 20})
    history.next_day()
    history.write(acme=OFF)
    history.write(beta={"limit": 50})
    assert not find_reverted_customers(LIFETIME, history.roster, history.fields | {"acme": ON})
    assert history.upload(history.first) == {"acme", "beta"}
    assert history.fields["beta"]["limit"] == 50


def test_a_top_up_remains_evidence_despite_writes_from_before_the_prepaid_plan():
    history = History(scheduled("pro", "credit", limit=20))
    for changes in ({"acme": OFF}, {"beta": OFF}, {"beta": ON}):
        history.write(**changes)
    history.next_day()
    history.write(beta={"limit": 50})
    assert history.upload(history.first) == {"acme", "beta"}


def test_a_top_up_that_was_taken_back_is_no_second_write():
    history = History({"plan": "credit", "limit": 20})
    for changes in ({"acme": OFF}, {"beta": {"limit": 50}}, {"beta": {"limit": 20}}):
        history.write(**changes)
    assert not history.write(acme=ON)


def test_repairing_a_stale_list_keeps_the_credit_that_follows_a_temporary_plan():
    history = History(scheduled("pro", "credit", limit=40))
    history.write(acme=OFF)
    history.write(beta=OFF)
    assert history.upload(history.first) == {"acme", "beta"}
    history.next_day()
    assert history.roster.customers["beta"].limit == 40


@pytest.mark.parametrize(
    ("entry", "previous", "limit"),
    [
        (scheduled("pro", "credit", limit=40), {"beta": {"limit": 100}}, 100),
        (scheduled("pro", "credit", limit=40), {"beta": ON}, 40),
        (scheduled("pro", "credit", limit=40), {}, 40),
        ({"plan": "credit", "limit": 40}, {"beta": {"limit": 100}}, 40),
    ],
)
def test_the_previous_version_supplies_only_credit_that_the_roster_lacks(entry, previous, limit):
    history = History(entry)
    restored = restore_listed_credit(LIFETIME, history.roster, history.fields, previous, ["beta"])
    assert restored == history.fields | {"beta": history.fields["beta"] | {"limit": limit}}


# --- histories -----------------------------------------------------------------------------------


MEMBERS = {
    (str(access), plan): Customer(access, NOW, plan=plan)
    for access in AccessState
    for plan in PRICES
}


@dataclass
class Shop:
    """A simulated shop: its customers, the lists that it wrote, and the resulting rosters."""

    random: Random
    style: str
    truth: List = field(default_factory=dict)
    lists: list[List] = field(default_factory=list)
    rosters: list[Roster] = field(default_factory=list)
    number: int = 0
    failed: list[str] = field(default_factory=list)
    """The customers whose card payments failed most recently."""
    by_mistake: bool = False
    """Whether those payments failed because of an error at the bank."""

    def __post_init__(self) -> None:
        for _ in range(self.random.randint(8, 60)):
            self.sign_up()
        self.save(self.truth)

    def save(self, written: List) -> None:
        before = self.rosters[-1] if self.rosters else Roster()
        changes = {
            name: MEMBERS[settings["state"], settings["plan"]] for name, settings in written.items()
        }
        after = Roster({**before.customers, **changes})
        self.lists.append(dict(written))
        self.rosters.append(replace(after, write_history=extend_write_history(before, after)))

    def sign_up(self) -> str:
        self.number += 1
        name = f"c{self.number}"
        self.truth[name] = {"state": "active", "plan": self.random.choice(["free", "free", "pro"])}
        return name

    def customers_in(self, state: str) -> list[str]:
        return [name for name, settings in self.truth.items() if settings["state"] == state]

    def move(self, names: list[str], state: str) -> str | None:
        """Change the state of a random customer in `names`, and return that customer."""
        if not names:
            return None
        name = self.random.choice(names)
        self.truth[name] = self.truth[name] | {"state": state}
        return name

    def step(self, plans: Mapping[str, str]) -> str | None:
        """Move a random active customer to the next of `plans`."""
        names = [
            customer
            for customer in self.customers_in("active")
            if self.truth[customer]["plan"] in plans
        ]
        if (name := self.move(names, "active")) is not None:
            self.truth[name]["plan"] = plans[self.truth[name]["plan"]]
        return name

    def purge(self) -> str | None:
        ended = self.customers_in("ended")
        if not ended and self.random.random() >= 0.3:
            return None
        name = self.random.choice(ended or self.customers_in("active"))
        del self.truth[name]
        return name

    def apply_random_event(self) -> str:
        """Apply a random event to one customer, and return that customer."""
        active, suspended = self.customers_in("active"), self.customers_in("suspended")
        kinds: dict[Callable[[], str | None], int] = {
            self.sign_up: 35,
            lambda: self.step({"free": "pro", "pro": "max"}): 14,
            lambda: self.step({"max": "pro", "pro": "free"}): 9,
            lambda: self.move(active, "suspended"): 14,
            lambda: self.move(suspended, "active"): 13,
            lambda: self.move(active + suspended, "ended"): 8,
            lambda: self.move(self.customers_in("ended"), "active"): 2,
            self.purge: 5,
        }
        (kind,) = self.random.choices(list(kinds), list(kinds.values()))
        return (kind() if active else self.sign_up()) or self.apply_random_event()

    def suspend_or_resume_batch(self) -> None:
        """Suspend a batch of customers whose card payments failed, or resume them."""
        active, suspended, chance = (
            self.customers_in("active"),
            self.customers_in("suspended"),
            self.random.random(),
        )
        if chance < 0.15 and len(active) > 5:
            number = self.random.randint(2, max(2, len(active) // 10))
            self.failed = self.random.sample(active, number)
            for name in self.failed:
                self.truth[name] = self.truth[name] | {"state": "suspended"}
            self.by_mistake = self.random.random() < 0.2
            return
        paid = chance < 0.3 and suspended
        if self.by_mistake and (paid or self.random.random() < 0.5):
            back, self.by_mistake = self.failed, False
        elif paid:
            back = self.random.sample(suspended, self.random.randint(1, len(suspended)))
        else:
            self.apply_random_event()
            return
        for name in set(back) & set(suspended):
            self.truth[name] = self.truth[name] | {"state": "active"}

    def write(self) -> List:
        """Return the next list that the shop writes in normal operation."""
        style = self.style
        if style == "mixed":
            style = self.random.choice(["patch", "patch", "patch", "nightly"])
        if style == "patch":  # a patch removes no customer
            name = self.apply_random_event()
            return self.lists[-1] | ({name: self.truth[name]} if name in self.truth else {})
        if style == "dunning":
            self.suspend_or_resume_batch()
        else:
            for _ in range(self.random.randint(1, 25) if style == "nightly" else 1):
                self.apply_random_event()
        written = dict(self.truth)
        if style == "nightly" and self.random.random() < 0.05:  # a sign-up during the export
            name = self.sign_up()
            self.save(self.lists.pop() | {name: self.truth[name]})
            del self.rosters[-2]
        return written


def worth(settings: Mapping[str, Any] | None) -> float:
    active = settings is not None and settings["state"] == "active"
    return PRICES[settings["plan"]] if settings is not None and active else 0.0


def gaining_customers(before: List, written: List) -> set[str]:
    """Return the customers who would gain access or a higher limit."""
    return {
        name
        for name in written.keys() & before.keys()
        if worth(written[name]) > worth(before[name])
    }


@pytest.mark.full
def test_stale_lists_are_detected_with_few_false_positives() -> None:
    shops, more, mistaken = [], 0, 0
    for seed in range(1000):
        shop = Shop(Random(seed), ("patch", "put", "nightly", "dunning", "mixed")[seed % 5])
        for _ in range(60):
            written = shop.write()
            if gaining_customers(shop.lists[-1], written):
                more += 1
                mistaken += bool(find_reverted_customers(GROUP, shop.rosters[-1], written))
            shop.save(written)
        shops.append(shop)
    random, tried, noticed = Random(7), 0, 0
    while tried < 200:
        shop, kind, now = random.choice(shops), tried % 3, random.randint(34, 59)
        ago = [random.randint(1, 8), random.randint(1, 9), random.randint(5, 30)][kind]
        written, chosen = dict(shop.lists[now - ago]), None
        if kind != 1:  # an old copy with one customer edited; otherwise a plain rollback
            chosen = random.choice(list(written))
            state, plan = random.choice(["active", "suspended"]), random.choice(["free", "pro"])
            written[chosen] = {"state": state, "plan": plan}
        if gaining_customers(shop.lists[now], written) - {chosen}:
            tried += 1
            noticed += bool(find_reverted_customers(GROUP, shop.rosters[now], written))
    print(f"{noticed} of {tried} old lists noticed, {mistaken} of {more} ordinary ones mistaken")
    assert noticed >= 190
    assert mistaken <= 0.003 * more
