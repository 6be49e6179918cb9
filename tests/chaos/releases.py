"""Today's program and an earlier release on one state: side by side, or in turns."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import cycle, pairwise

from tests.chaos.faults import PATIENCE, Killer, Operator
from tests.chaos.harness import CACHE_FOR, GUESTS, Stage
from tests.chaos.invariants import events
from tests.e2e.harness import Place, Running, eventually

STANDSTILL = 120.0
"""Seconds after which a target that still serves the same key stands still: ten rotations."""

LIFE = (
    (("add",), True),
    (("set", "--limit", "7/month"), True),
    (("suspend",), False),
    (("resume",), True),
    (("suspend",), False),
    (("end",), False),
)
"""What is typed for each guest, in order, and whether its key works from then on."""


class Neighbours(Killer):
    """Keeps a daemon of each program running. Now and then one is killed or stopped, and started."""

    def act(self) -> None:
        daemons = {name: self._stage.places[name].start("run") for name in ("a", "b")}
        ways = cycle((self._kill, self._stop))
        while not self._over.wait(self._random.uniform(15, 45)):
            name = self._random.choice(("a", "b"))
            next(ways)(daemons[name])
            daemons[name] = self._stage.places[name].start("run")
        seconds, target = standstill(self._stage, datetime.now(UTC))
        self.count["seconds with one key at most"] = round(seconds)
        if seconds > STANDSTILL:
            self.problems.append(f"{target} stood still for {seconds:.0f} s")
        for daemon in daemons.values():
            self._stop(daemon)

    def _stop(self, daemon: Running) -> None:
        done = daemon.stop(PATIENCE)
        self.count["stops"] += 1
        if done.code != 0:
            self.problems.append(f"a daemon ended with {done.code}: {done.err[-1000:]}")


class Successors(Neighbours):
    """Runs the earlier release, then today's program, then the earlier one again, and so on.

    This is for a release that stands still beside a newer one.
    """

    def act(self) -> None:
        ways = cycle((self._kill, self._stop))
        for name in cycle(("b", "a")):
            daemon = self._stage.places[name].start("run")
            over = self._over.wait(self._random.uniform(15, 30))
            next(ways)(daemon)
            if over:
                return


class Clerk(Operator):
    """Types the commands of both programs, also those for which Vault has to answer."""

    def act(self) -> None:
        self._steps = iter([(guest, *step) for guest in GUESTS for step in LIFE])
        self._next = next(self._steps, None)
        self._guests: dict[str, bool | None] = {}  # None: a command for it is not done yet
        super().act()

    def _type(self) -> None:
        if self._held:  # for a moment only: such a target stands still
            self._held -= {target for target in self._held if self._release(target)}
            return
        common = super()._type
        self._random.choice((common, self._look, self._retire, self._serve_guest))()

    def _place(self) -> Place:
        return self._stage.places[self._random.choice(("a", "b"))]

    def _look(self) -> None:
        """Each program reads what both wrote."""
        place = self._place()
        done = place.run("status", "--json", "--all", within=PATIENCE)
        self.count["looks at the status"] += 1
        self.problems += [
            f"{place.folder.name} cannot read the ledger of {each['name']}"
            for each in done.json["targets"]
            # Until today's `suspend` is done, its ledger is too new for the others, who leave it alone.
            if each["state"] == "unreadable" and self._guests.get(each["name"], True) is not None
        ]

    def _retire(self) -> None:
        """Retire an old key that no consumer can have any more."""
        before = datetime.now(UTC) - timedelta(seconds=3 * CACHE_FOR)
        old = [
            (target, key["hash"])
            for target in self._stage.targets
            for key in self._stage.ledger(target).get("retiring", [])
            if not key["disabled_at"] and datetime.fromisoformat(key["since"]) < before
        ]
        if old:
            done = self._place().run("retire", *self._random.choice(old), within=PATIENCE)
            self.count["old keys retired"] += done.code == 0

    def _serve_guest(self) -> None:
        """Give a customer the next command of its life, if what the last ones did still holds."""
        self._look_at_guests()
        if self._next is None:
            return
        guest, (verb, *options), works = self._next
        name = guest.removeprefix("customers/")
        if guest in self._guests:
            self._guests[guest] = None
        if self._place().run("member", verb, name, *options, within=PATIENCE).code == 0:
            self.count["commands for customers"] += 1
            self._guests[guest], self._next = works, next(self._steps, None)
            self._look_at_guests()

    def _look_at_guests(self) -> None:
        for guest, works in self._guests.items():
            if works not in (None, any(key.usable for key in self._stage.place.minted(guest))):
                self.problems.append(f"{guest} has a working key: {not works}")

    def end(self) -> None:
        """End what is on hold and every guest, and wait until their keys are gone."""
        super().end()
        for guest in self._guests:
            eventually(partial(self._see_off, guest), f"the end of {guest}", PATIENCE)

    def _see_off(self, guest: str) -> bool:
        place = self._stage.place
        ended = place.run("member", "end", guest.removeprefix("customers/"), within=PATIENCE)
        return ended.code == 0 and all(key.deleted for key in place.minted(guest))


def standstill(stage: Stage, until: datetime) -> tuple[float, str]:
    """The longest time for which a target served the same key, in seconds, and which target it was."""
    published = [
        (event["target"], datetime.fromisoformat(event["ts"]))
        for event in events(stage)
        if event["event"] == "secret.publish" and event["result"] == "done"
    ]
    spans = []
    for target in stage.targets:
        times = sorted(at for name, at in published if name == target)
        spans += [
            ((later - earlier).total_seconds(), target)
            for earlier, later in pairwise([*times, until])
        ]
    return max(spans)
