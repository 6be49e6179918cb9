"""``python -m tests.e2e.one_midnight CUSTOMERS CHANGES PACE``: many dated changes come at one midnight.

Customers on four plans have their keys in a real Vault. On the last day of a month, some of them get
another plan from the first on; on that day, as many are to end at the next midnight. Each midnight
comes to a daemon that began the evening before, and what it sends to the account from then on is counted.
It may make a quarter of PACE changes a minute; first keys come at the whole PACE.
"""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from rotator.core.customers.scheduled_settings import append_schedule_step, utc_midnight
from tests.e2e.clock_offset import Times
from tests.e2e.harness import eventually
from tests.e2e.new_prices import PLANS, Program, Shop, Wanted, run_with_vault
from tests.e2e.proxy import Proxy
from tests.support.paths import ROOT

DAY = timedelta(days=1)


class Night:
    """Two midnights, step by step; `problems` has what went wrong."""

    def __init__(self, shop: Shop, changes: int, say: Callable[[str], None]) -> None:
        self.shop, self.say, self.times = shop, say, Times()
        self.problems: list[str] = []
        self.vault = shop.stack.enter_context(Proxy(shop.vault.address, record=False))
        self.vault.meddle = self.times.of_vault
        shop.sandbox.account.now = self.times.now
        self.program = Program(shop, "today", ROOT)
        self.program.configure(PLANS)
        customers = shop.wanted.customers
        self.chosen = [f"c{each * customers // changes:05}" for each in range(changes)]
        self.others = sorted({f"c{each:05}" for each in range(customers)} - {*self.chosen})

    def whole(self) -> None:
        shop, patience = self.shop, self.shop.wanted.patience
        self.daemon = self.program.start("run")
        plans, began = shop.sign_up(), time.monotonic()
        eventually(lambda: shop.served() >= len(plans), "first keys", patience, pause=1)
        self.say(f"{len(plans)} first keys in {time.monotonic() - began:.0f} s")
        shop.wanted = replace(shop.wanted, writes_per_minute=shop.wanted.writes_per_minute // 4)
        shop.sandbox.account.total_credits = 1e9
        for name, key in shop.keys().items():
            shop.sandbox.account.spend(key["hash"], 0.4 * PLANS[plans[name]])

        soon = self.times.now() + timedelta(hours=1)
        first = utc_midnight((soon.replace(day=1) + 31 * DAY).date().replace(day=1))
        names = list(PLANS)
        later = {name: names[names.index(plans[name]) - 1] for name in self.chosen}
        self.write(
            {
                name: {"plan": append_schedule_step(plans[name], first, later[name])}
                for name in later
            }
        )
        if self.asks():
            self.problems.append("rotator asks before a change that stops nobody")
        self.midnight(first, "other plans", lambda name, key: key["limit"] == PLANS[later[name]])

        ends = append_schedule_step("active", first + DAY, "ended")
        self.write({name: {"state": ends} for name in self.chosen})
        if not self.asks():
            self.problems.append("nobody is asked before many end")
        done = self.program.run("release", "customers")
        if done.code != 0:
            self.problems.append(f"release customers: {done.out}{done.err}")
        self.midnight(first + DAY, "ended customers", lambda _, key: key["disabled"])
        if self.asks():
            self.problems.append("rotator asks at midnight, too")
        self.stop()

    def leap_to(self, when: datetime) -> None:
        """End the daemon, and begin another one at a later time."""
        shop = self.shop
        self.stop()
        self.times.leap_to(when)
        shop.vault_url = self.vault.url
        shop.program = ("tests.e2e.clock_offset", str(self.times.ahead.total_seconds()))
        self.program.configure(PLANS)
        self.daemon = self.program.start("run")

    def stop(self) -> None:
        done = self.daemon.stop(self.shop.wanted.patience)
        if done.code != 0:
            self.problems.append(f"a daemon ended with {done.code}: {done.err[-1000:]}")

    def asks(self) -> bool:
        return "rotator release customers" in self.daemon.err

    def write(self, settings: dict[str, dict[str, str]]) -> None:
        """Write settings with a day, and wait until the daemon has followed them, or asks."""
        self.shop.sandbox.calls.reset()
        before, began = self.program.rosters_written(), time.monotonic()
        self.shop.change(settings)
        eventually(
            lambda: self.program.rosters_written() > before or self.asks(),
            "a look at the list",
            self.shop.wanted.patience,
        )
        what = "asked" if self.asks() else "accepted"
        self.say(
            f"{len(settings)} settings with a day: {what} after {time.monotonic() - began:.0f} s"
        )

    def meanwhile(self) -> None:
        """See how long a first key and a suspension take while many others are changed."""
        began, suspended, new = time.monotonic(), self.others.pop(), f"new-{len(self.others)}"
        self.shop.change({new: {"plan": "pro"}, suspended: {"state": "suspended"}})
        waits: dict[str, Callable[[dict[str, dict[str, Any]]], bool]] = {
            "a suspension": lambda keys: keys[suspended]["disabled"],
            "a first key": lambda keys: new in keys,
        }

        def over() -> bool:
            keys = self.shop.keys()
            for what in [each for each, is_done in waits.items() if is_done(keys)]:
                del waits[what]
                self.say(f"{what} meanwhile took {time.monotonic() - began:.0f} s")
            return not waits

        eventually(over, "a suspension and a first key", self.shop.wanted.patience, pause=1)

    def sent(self) -> Counter[str]:
        """How many changes arrived at the account, by method."""
        return Counter(
            call.method for call in self.shop.sandbox.calls.last() if call.method != "GET"
        )

    def midnight(
        self, day: datetime, what: str, is_done: Callable[[str, dict[str, Any]], bool]
    ) -> None:
        """Let a day come for a daemon that began in the evening, and see what it changes."""
        wanted, calls = self.shop.wanted, self.shop.sandbox.calls
        self.leap_to(day - timedelta(seconds=30 + wanted.customers / 30))
        eventually(lambda: "resync" in self.daemon.err, "a look at every key", wanted.patience)
        self.say(f"every key was looked at {day - self.times.now()} before midnight")
        eventually(lambda: self.times.now() >= day, "midnight", wanted.patience)
        if early := self.sent():
            self.problems.append(f"changed before midnight: {dict(early)}")
        calls.reset()
        began = time.monotonic()

        def waiting() -> list[str]:
            keys = self.shop.keys()
            return [name for name in self.chosen if not is_done(name, keys[name])]

        def is_over() -> bool:
            return self.sent().total() >= len(self.chosen) and not waiting()

        eventually(self.sent, "the first change", wanted.patience)
        self.meanwhile()
        try:
            eventually(is_over, what, wanted.patience, pause=0.5)
        except AssertionError:
            self.problems.append(f"{what}: {len(waiting())} keys were never changed")
        took = time.monotonic() - began
        reads = len(calls.last()) - self.sent().total()
        self.program.listed()
        sent, number = self.sent(), len(self.chosen)
        pace = 60 * number / wanted.writes_per_minute
        self.say(
            f"{what}: {number} in {took:.0f} s after midnight; by the pace {pace:.0f} s; "
            f"changes sent: {dict(sent)}; reads until then: {reads}"
        )
        if sent != {"PATCH": number + 1, "POST": 1}:
            self.problems.append(f"{what}: {number} customers took {dict(sent)}")


def one_midnight(
    wanted: Wanted, changes: int, vault: Path, folder: Path, say: Callable[[str], None]
) -> list[str]:
    """Run it, and return what went wrong."""
    with Shop(wanted, folder, vault) as shop:
        night = Night(shop, changes, say)
        night.whole()
        return night.problems


def main(arguments: list[str]) -> int:
    """Run, print figures and problems; 0 where there are none of these."""
    usual = (5000, 1000, 1200)
    customers, changes, pace = (*map(int, arguments), *usual[len(arguments) :])
    return run_with_vault(
        lambda *given: one_midnight(Wanted(customers, pace, patience=3000), changes, *given),
        "each change came at its midnight",
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
