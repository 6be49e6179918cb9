"""A simulated shop that changes its customers' plans."""

import random
from collections import Counter
from copy import replace
from datetime import timedelta
from typing import Any

from rotator.core.customers.group import CustomerPlan, Group
from rotator.core.customers.settings import LimitIncrease
from rotator.core.target import KeySettings, LimitReset, RotationPolicy
from rotator.engine.context import Context
from rotator.engine.customers.registry import CustomerRegistry, CustomerValidationError
from tests.support.engine.harness import POLICY
from tests.support.engine.year import Year
from tests.support.fakes.audit import FakeAudit
from tests.support.fakes.faults import Faults
from tests.support.fakes.sandbox import SandboxIssuer
from tests.support.fakes.vault import FakeLedgers, FakeSecrets
from tests.unit.engine.customers.builders import group

PER_HOUR = 0.5
CUSTOMERS = [f"c{number}" for number in range(12)]
PERIODS: dict[str, LimitReset] = {
    "free": "monthly",
    "pro": "monthly",
    "team": "weekly",
    "trial": "daily",
}
PRICES = {"free": 5.0, "pro": 50.0, "team": 20.0, "trial": 2.0}
MOST = 300.0


class Shop:
    """A shop that sells plans, and makes two changes a day."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        wants = {f"shop/{name}": PER_HOUR for name in CUSTOMERS}
        self.year = Year((), wants, seed=seed, crash_rate=0.002)
        self.group: Group = replace(
            group("shop"),
            field="OPENROUTER_API_KEY",
            policies={
                "standard": RotationPolicy(),
                "fast": replace(POLICY, every=timedelta(days=3)),
            },
            key=KeySettings(limit=10.0, limit_reset="monthly"),
            max_limit=MOST,
            plans={name: self.plan(name) for name in PRICES},
        )
        self.groups = CustomerRegistry([self.group], writable=True)
        self.secret: dict[str, Any] = {}
        self.done: Counter[str] = Counter()
        self.change("replace_list")

    @property
    def context(self) -> Context:
        """Return a context without faults: the daemon crashes only while it changes keys."""
        harness, account = self.year.harness, self.year.account
        faults = Faults(harness.clock.now, harness.clock.sleep)
        issuer = SandboxIssuer(account, self.year.management_key, faults)
        issuer.transform_entry = self.year.reported_entry
        return replace(
            self.year.daemon.context,
            issuer=issuer,
            secrets=FakeSecrets(harness.vault, faults),
            ledgers=FakeLedgers(harness.vault, faults),
            audit=FakeAudit(harness.trail, faults, self.year.daemon.context.identity.holder),
        )

    def plan(self, name: str) -> CustomerPlan:
        price = round(PRICES[name] * self.rng.uniform(0.5, 2), 2)
        return CustomerPlan(price, PERIODS[name], self.rng.choice((None, "fast")))

    def change(self, what: str) -> None:
        """Make one change, and sync the customer list."""
        name, rng = self.rng.choice(CUSTOMERS), self.rng
        self.done[what] += 1
        if what == "replace_list":
            names = rng.sample(CUSTOMERS, 8)
            self.secret = {
                customer: {"plan": rng.choice([*self.group.plans])} for customer in names
            }
        elif what == "choose_plan":
            self.secret[name] = {"plan": rng.choice([*self.group.plans, "default"])}
        elif what == "own_limit":
            self.secret[name] = {**self.secret.get(name, {}), "limit": rng.uniform(0, 2 * MOST)}
        elif what == "raise":
            given = LimitIncrease(
                rng.uniform(1, MOST), self.year.now + timedelta(days=rng.uniform(0.5, 9))
            )
            try:
                self.groups.write_settings(
                    self.context, self.group, {name: {}}, {name: given}, bypass_stop_limit=True
                )
                self.secret = dict(self.year.harness.vault.current("secret/shop") or {})
            except CustomerValidationError:
                self.done["refused"] += 1
        elif what == "sale":
            plans = {
                plan_name: replace(plan, limit=(plan.limit or 0.0) / 10)
                for plan_name, plan in self.group.plans.items()
            }
            self.sell(plans)
        else:
            plans = {**self.group.plans, (sold := rng.choice([*PRICES])): self.plan(sold)}
            if what == "plan_vanishes" and len(plans) > 1:
                del plans[sold]
            self.sell(plans)
        self.year.harness.vault.put("secret/shop", self.secret)
        self.sync()

    def sell(self, plans: dict[str, CustomerPlan]) -> None:
        self.group = replace(self.group, plans=plans)
        self.groups.configure([self.group])

    def sync(self) -> None:
        if self.groups.sync(self.context):
            self.year.configure(*self.groups.targets())
        if any("rotator release" in note for note in self.groups.warnings()):
            self.done["release"] += 1
            self.groups.release_deferred_stops(self.context, self.group)
            self.sync()
