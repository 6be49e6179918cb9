"""Actors that run this version and the previous release concurrently on one state."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import cycle

from tests.chaos.faults import COMMAND_TIMEOUT, Killer, Operator
from tests.chaos.harness import CACHE_FOR, GUESTS, Testbed
from tests.chaos.invariants import events
from tests.support.processes.harness import Installation, RotatorProcess, eventually

STALL_SECONDS = 600.0
"""How long to wait for a target's rotation. An idle machine needs 12 seconds, or 32 after a kill."""

GUEST_LIFECYCLE = (
    (("add",), True),
    (("set", "--limit", "7/month"), True),
    (("suspend",), False),
    (("resume",), True),
    (("suspend",), False),
    (("end",), False),
)
"""The `customer` commands for each guest, in order, and whether its key works after each."""


class ConcurrentReleases(Killer):
    """Runs a daemon of each release, and restarts one with SIGKILL or SIGTERM in each round.

    A round lasts until every target has been rotated. With rounds of a fixed length, a slow machine
    would restart the daemons faster than they start.
    """

    seed_label = "neighbours"

    def act(self) -> None:
        daemons = {name: self._testbed.hosts[name].start("run") for name in ("a", "b")}
        stop_methods = cycle((self._kill, self._stop))
        while self._complete_round():
            name = self._random.choice(("a", "b"))
            next(stop_methods)(daemons[name])
            daemons[name] = self._testbed.hosts[name].start("run")
        for daemon in daemons.values():
            self._stop(daemon)

    def _complete_round(self) -> bool:
        """Wait until every target has been rotated, and return whether another round follows."""
        testbed, started_at = self._testbed, datetime.now(UTC)
        is_last = self._stop_event.wait(self._random.uniform(15, 45))
        stalled: list[str] = []

        def has_none_stalled() -> bool:
            stalled[:] = find_stalled_targets(testbed, started_at)
            return not stalled

        with suppress(AssertionError):
            eventually(has_none_stalled, "a rotation of each target", STALL_SECONDS, pause=1.0)
        self.count["rounds in which every target was rotated"] += not stalled
        self.problems += [
            f"{target} was not rotated since {started_at:%T}: {testbed.ledger(target)}"
            for target in stalled
        ]
        return not is_last

    def _stop(self, daemon: RotatorProcess) -> None:
        result = daemon.stop(COMMAND_TIMEOUT)
        self.count["stops"] += 1
        if result.code != 0:
            self.problems.append(f"a daemon exited with {result.code}: {result.err[-1000:]}")


class MixedReleaseOperator(Operator):
    """Runs the commands of both releases, including those that need Vault to be available."""

    seed_label = "clerk"

    def act(self) -> None:
        self._steps = iter([(guest, *step) for guest in GUESTS for step in GUEST_LIFECYCLE])
        self._next = next(self._steps, None)
        self._guests: dict[str, bool | None] = {}  # None: a command has not finished
        super().act()

    def _run_command(self) -> None:
        if self._held:  # Release holds quickly, because a held target is not checked for a stall.
            self._held -= {target for target in self._held if self._release(target)}
            return
        common = super()._run_command
        self._random.choice((common, self._check_status, self._retire, self._advance_guest))()

    def _random_host(self) -> Installation:
        return self._testbed.hosts[self._random.choice(("a", "b"))]

    def _check_status(self) -> None:
        """Check with `status` that a release can read the ledgers that both releases wrote."""
        installation = self._random_host()
        result = installation.run("status", "--json", "--all", within=COMMAND_TIMEOUT)
        self.count["status commands"] += 1
        self.problems += [
            f"{installation.folder.name} cannot read the ledger of {target['name']}"
            for target in result.json["targets"]
            if target["state"] == "unreadable"
        ]

    def _retire(self) -> None:
        """Retire an old key that no consumer can still have cached."""
        before = datetime.now(UTC) - timedelta(seconds=3 * CACHE_FOR)
        old = [
            (target, key["hash"])
            for target in self._testbed.targets
            for key in self._testbed.ledger(target).get("retiring", [])
            if not key["disabled_at"] and datetime.fromisoformat(key["since"]) < before
        ]
        if old:
            result = self._random_host().run(
                "retire", *self._random.choice(old), within=COMMAND_TIMEOUT
            )
            self.count["old keys retired"] += result.code == 0

    def _advance_guest(self) -> None:
        """Check the guests' keys, and run the next command of a guest's lifecycle."""
        self._check_guests()
        if self._next is None:
            return
        guest, (verb, *options), works = self._next
        name = guest.removeprefix("customers/")
        if guest in self._guests:
            self._guests[guest] = None
        if (
            self._random_host().run("customer", verb, name, *options, within=COMMAND_TIMEOUT).code
            == 0
        ):
            self.count["commands for customers"] += 1
            self._guests[guest], self._next = works, next(self._steps, None)
            self._check_guests()

    def _check_guests(self) -> None:
        for guest, works in self._guests.items():
            if works not in (
                None,
                any(key.usable for key in self._testbed.installation.minted(guest)),
            ):
                self.problems.append(f"{guest} has a working key: {not works}")

    def finish(self) -> None:
        """Release all holds, end every guest, and wait until their keys are deleted."""
        super().finish()
        for guest in self._guests:
            eventually(partial(self._end_guest, guest), f"the end of {guest}", COMMAND_TIMEOUT)

    def _end_guest(self, guest: str) -> bool:
        installation = self._testbed.installation
        ended = installation.run(
            "customer", "end", guest.removeprefix("customers/"), within=COMMAND_TIMEOUT
        )
        return ended.code == 0 and all(key.deleted for key in installation.minted(guest))


def find_stalled_targets(testbed: Testbed, since: datetime) -> list[str]:
    """Return the targets that no operator holds, and that have had no new key since the given time."""
    rotated = {
        event["target"]
        for event in events(testbed)
        if datetime.fromisoformat(event["ts"]) >= since
        if event["event"] == "secret.publish" and event["result"] == "done"
    }
    return [
        target
        for target in testbed.targets
        if target not in rotated and (testbed.ledger(target)["hold"] or {}).get("reason") != "held"
    ]
