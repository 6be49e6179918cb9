"""``python -m tests.e2e.one_midnight CUSTOMERS CHANGES RATE``: many changes at one midnight.

Customers on four plans have their keys in a real Vault. On the last day of a month, CHANGES of them
are scheduled to get another plan on the first. On the first, they are scheduled to end at the next
midnight. For each midnight, a daemon starts shortly before, and the run counts its writes to
OpenRouter from midnight on. The first keys are created at RATE writes per minute, and the scheduled
changes at a quarter of that.
"""

import sys
import time
from collections import Counter
from collections.abc import Callable
from copy import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from rotator.core.customers.scheduled_settings import append_schedule_step, utc_midnight
from tests.e2e.new_prices import PLANS, Program, RunOptions, Shop, run_with_vault
from tests.support.network.proxy import Proxy
from tests.support.paths import ROOT
from tests.support.processes.clock_offset import OffsetClock
from tests.support.processes.harness import eventually

DAY = timedelta(days=1)


class MidnightScenario:
    """One run of the scenario, over two midnights. Any failure is added to `problems`."""

    def __init__(self, shop: Shop, changes: int, log: Callable[[str], None]) -> None:
        self.shop, self.log, self.clock = shop, log, OffsetClock()
        self.problems: list[str] = []
        self.vault = shop.stack.enter_context(Proxy(shop.vault.address, record=False))
        self.vault.meddle = self.clock.intercept_vault
        shop.sandbox.account.now = self.clock.now
        self.program = Program(shop, "today", ROOT)
        self.program.configure(PLANS)
        customers = shop.options.customers
        self.chosen = [f"c{number * customers // changes:05}" for number in range(changes)]
        self.others = sorted({f"c{number:05}" for number in range(customers)} - {*self.chosen})

    def run(self) -> None:
        shop, timeout = self.shop, self.shop.options.timeout
        self.daemon = self.program.start("run")
        plans, started = shop.sign_up(), time.monotonic()
        eventually(lambda: shop.served() >= len(plans), "first keys", timeout, pause=1)
        self.log(f"{len(plans)} first keys in {time.monotonic() - started:.0f} s")
        shop.options = replace(shop.options, writes_per_minute=shop.options.writes_per_minute // 4)
        shop.sandbox.account.total_credits = 1e9
        for name, key in shop.keys().items():
            shop.sandbox.account.spend(key["hash"], 0.4 * PLANS[plans[name]])

        soon = self.clock.now() + timedelta(hours=1)
        first = utc_midnight((soon.replace(day=1) + 31 * DAY).date().replace(day=1))
        names = list(PLANS)
        next_plans = {name: names[names.index(plans[name]) - 1] for name in self.chosen}
        self.write(
            {
                name: {"plan": append_schedule_step(plans[name], first, next_plans[name])}
                for name in next_plans
            }
        )
        if self.asks_for_release():
            self.problems.append("rotator asks for a release of a change that blocks no customer")
        self.midnight(
            first, "other plans", lambda name, key: key["limit"] == PLANS[next_plans[name]]
        )

        ends = append_schedule_step("active", first + DAY, "ended")
        self.write({name: {"state": ends} for name in self.chosen})
        if not self.asks_for_release():
            self.problems.append("rotator does not ask for a release before many customers end")
        result = self.program.run("release", "customers")
        if result.code != 0:
            self.problems.append(f"release customers: {result.out}{result.err}")
        self.midnight(first + DAY, "ended customers", lambda _, key: key["disabled"])
        if self.asks_for_release():
            self.problems.append("rotator asks for a release again at midnight")
        self.stop()

    def jump_to(self, when: datetime) -> None:
        """Stop the daemon, move the clock forward, and start a new daemon."""
        shop = self.shop
        self.stop()
        self.clock.jump_to(when)
        shop.vault_url = self.vault.url
        shop.program = (
            "tests.support.processes.clock_offset",
            str(self.clock.offset.total_seconds()),
        )
        self.program.configure(PLANS)
        self.daemon = self.program.start("run")

    def stop(self) -> None:
        result = self.daemon.stop(self.shop.options.timeout)
        if result.code != 0:
            self.problems.append(f"a daemon exited with {result.code}: {result.err[-1000:]}")

    def asks_for_release(self) -> bool:
        """Return whether the daemon has asked an operator to release the group."""
        return "rotator release customers" in self.daemon.err

    def write(self, settings: dict[str, dict[str, str]]) -> None:
        """Write scheduled settings. Wait until the daemon accepts them or asks for a release."""
        self.shop.sandbox.calls.reset()
        before, started = self.program.rosters_written(), time.monotonic()
        self.shop.change(settings)
        eventually(
            lambda: self.program.rosters_written() > before or self.asks_for_release(),
            "a sync of the customer list",
            self.shop.options.timeout,
        )
        outcome = "asked" if self.asks_for_release() else "accepted"
        self.log(
            f"{len(settings)} scheduled settings: {outcome} after {time.monotonic() - started:.0f} s"
        )

    def time_urgent_changes(self) -> None:
        """Log how long a first key and a suspension take while the scheduled changes run."""
        started, suspended, new = time.monotonic(), self.others.pop(), f"new-{len(self.others)}"
        self.shop.change({new: {"plan": "pro"}, suspended: {"state": "suspended"}})
        waits: dict[str, Callable[[dict[str, dict[str, Any]]], bool]] = {
            "a suspension": lambda keys: keys[suspended]["disabled"],
            "a first key": lambda keys: new in keys,
        }

        def all_done() -> bool:
            keys = self.shop.keys()
            for task in [name for name, is_done in waits.items() if is_done(keys)]:
                del waits[task]
                self.log(f"{task} meanwhile took {time.monotonic() - started:.0f} s")
            return not waits

        eventually(all_done, "a suspension and a first key", self.shop.options.timeout, pause=1)

    def writes_sent(self) -> Counter[str]:
        """Return how many writes OpenRouter received, by HTTP method."""
        return Counter(
            call.method for call in self.shop.sandbox.calls.last() if call.method != "GET"
        )

    def midnight(
        self, day: datetime, step: str, is_done: Callable[[str, dict[str, Any]], bool]
    ) -> None:
        """Start a daemon shortly before `day`, and check the writes that it sends at midnight."""
        options, calls = self.shop.options, self.shop.sandbox.calls
        self.jump_to(day - timedelta(seconds=30 + options.customers / 30))
        eventually(lambda: "resync" in self.daemon.err, "the first resync", options.timeout)
        self.log(f"the first resync finished {day - self.clock.now()} before midnight")
        eventually(lambda: self.clock.now() >= day, "midnight", options.timeout)
        if early := self.writes_sent():
            self.problems.append(f"changed before midnight: {dict(early)}")
        calls.reset()
        started = time.monotonic()

        def waiting() -> list[str]:
            keys = self.shop.keys()
            return [name for name in self.chosen if not is_done(name, keys[name])]

        def is_over() -> bool:
            return self.writes_sent().total() >= len(self.chosen) and not waiting()

        eventually(self.writes_sent, "the first change", options.timeout)
        self.time_urgent_changes()
        try:
            eventually(is_over, step, options.timeout, pause=0.5)
        except AssertionError:
            self.problems.append(f"{step}: {len(waiting())} keys were never changed")
        took = time.monotonic() - started
        reads = len(calls.last()) - self.writes_sent().total()
        self.program.wait_for_listing()
        sent, number = self.writes_sent(), len(self.chosen)
        minimum_seconds = 60 * number / options.writes_per_minute
        self.log(
            f"{step}: {number} in {took:.0f} s after midnight; rate limit: at least {minimum_seconds:.0f} s; "
            f"changes sent: {dict(sent)}; reads until then: {reads}"
        )
        if sent != {"PATCH": number + 1, "POST": 1}:
            self.problems.append(f"{step}: {number} customers took {dict(sent)}")


def run_midnight_scenario(
    options: RunOptions, changes: int, vault: Path, folder: Path, log: Callable[[str], None]
) -> list[str]:
    """Run the scenario, and return its problems."""
    with Shop(options, folder, vault) as shop:
        night = MidnightScenario(shop, changes, log)
        night.run()
        return night.problems


def main(arguments: list[str]) -> int:
    """Run the scenario, print its log and its problems, and return 0 if there are no problems."""
    defaults = (5000, 1000, 1200)
    customers, changes, rate = (*map(int, arguments), *defaults[len(arguments) :])
    return run_with_vault(
        lambda *rest: run_midnight_scenario(
            RunOptions(customers, rate, timeout=3000), changes, *rest
        ),
        "every change took effect at its midnight",
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
