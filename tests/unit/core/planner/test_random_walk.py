"""Random sequences of operator actions, crashes and lost ledgers for one target.

After each event, the planner runs until it has no action left. `tests.unit.core.planner_model`
checks each step against what actually happened, and these tests check the final state.
"""

from contextlib import suppress
from copy import replace
from dataclasses import dataclass
from datetime import timedelta

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from rotator.core.keys.model import IssuedKey
from rotator.core.ledger import edits
from rotator.core.ledger.model import Hold, Ledger
from rotator.core.model.request import OperatorRequest, RollbackSelection
from rotator.core.reasons import Reason
from tests.support.samples.builders import DAY, HOUR, MINUTE, NOW, h, policy, target
from tests.unit.core.planner_model import SimulatedCrash, World, own_keys

TARGET = target(policy=policy(every=10 * DAY, deadline=2 * DAY, quarantine=DAY))

GAPS = (timedelta(seconds=1), 6 * MINUTE, HOUR, 12 * HOUR, DAY + HOUR, 3 * DAY, 11 * DAY)
EVENTS = (
    "nothing",
    "die",
    "die rotating",
    "die rotating",
    "use",
    "busy hands",
    "paste back",
    "paste foreign",
    "paste by hand",
    "write other field",
    "remove field",
    "delete version",
    "undelete",
    "lose ledger",
    "restore ledger",
    "disable by hand",
    "enable by hand",
    "delete by hand",
    "rotate",
    "compromised",
    "emergency",
    "roll back",
    "roll back and die",
    "overwrite foreign",
    "hold",
    "release",
    "retire",
)


@dataclass(frozen=True)
class Event:
    """An event, the time before it, which key it affects, and whether the keys are listed."""

    what: str
    gap: timedelta
    which: int
    listing: bool


events = st.lists(
    st.builds(
        Event,
        what=st.sampled_from(EVENTS),
        gap=st.sampled_from(GAPS),
        which=st.integers(0, 7),
        listing=st.booleans(),
    ),
    max_size=30,
)


def new_world() -> World:
    """Return a world in its initial state."""
    return World(TARGET)


class RandomWalk:
    """A `World`, and the operations that apply events to it."""

    def __init__(self) -> None:
        """Begin with an empty account."""
        self.world = new_world()
        self.ledgers: list[Ledger] = []

    def pick_key(self, which: int) -> str | None:
        """Return one of the account's keys, chosen by `which`, or None if it has none."""
        hashes = sorted(self.world.keys)
        return hashes[which % len(hashes)] if hashes else None

    def step(self, event: Event) -> None:
        """Advance the clock, apply the event, and run the planner until it has no action left."""
        world = self.world
        world.tick(event.gap)
        world.request, world.writes_left = None, None
        self.apply_event(event)
        with suppress(SimulatedCrash):
            world.run(listing=event.listing)
        if world.ledger is not None:
            self.ledgers.append(world.ledger)

    def apply_event(self, event: Event) -> None:
        """Apply the event, if it is possible in the current state."""
        world, key = self.world, self.pick_key(event.which)
        was_served = key in world.last_served  # only served keys have a known plaintext
        match event.what:
            case "die":
                world.writes_left = event.which
            case "die rotating":
                world.request = OperatorRequest()
                world.writes_left = event.which
            case "paste back" if key is not None and was_served:
                world.write_secret(key)
            case "busy hands" if key is not None and was_served and world.live:
                before = world.value
                for digest in (key, *[before] * event.which * 4):
                    world.write_secret(digest)
            case "use" if key is not None:
                world.keys[key] = replace(world.keys[key], last_used_at=world.now)
            case "paste foreign":
                world.write_secret(h("nobody's"))
            case "paste by hand":
                key_hash = h(f"by hand {event.which}")
                world.keys[key_hash] = IssuedKey(
                    key_hash, "by hand", disabled=False, created_at=world.now
                )
                world.write_secret(key_hash)
            case "write other field" if world.live:
                world.write_secret(world.value)
            case "remove field" if world.live:
                world.write_secret(None)
            case "delete version" if world.live:
                world.tick()
                world.versions[-1] = replace(world.versions[-1], readable=False)
            case "undelete" if world.versions:
                world.versions[-1] = replace(world.versions[-1], readable=True)
            case "disable by hand" | "enable by hand" if key is not None:
                off = event.what == "disable by hand"
                world.keys[key] = replace(world.keys[key], disabled=off)
                (world.manually_disabled.add if off else world.manually_disabled.discard)(key)
            case "delete by hand" if key is not None:
                del world.keys[key]
            case _:
                self.command(event)

    def command(self, event: Event) -> None:
        """Apply an event that is an operator's command or an out-of-band change to the ledger."""
        world = self.world
        match event.what:
            case "rotate":
                world.request = OperatorRequest()
            case "compromised":
                world.request = OperatorRequest(names_target=False, compromised=True)
            case "emergency":
                world.request = OperatorRequest(compromised=True, preempts_claim=True)
            case "roll back" | "roll back and die" if world.ledger and world.ledger.retiring:
                old = world.ledger.retiring[event.which % len(world.ledger.retiring)]
                world.request = OperatorRequest(rollback=RollbackSelection(old.hash))
                if event.what == "roll back and die":
                    world.writes_left = event.which
            case "overwrite foreign":
                world.request = OperatorRequest(overwrite_foreign=True)
            case "lose ledger":
                world.write_ledger(None)
                world.ledger_lost = True
            case "restore ledger" if self.ledgers:
                world.write_ledger(self.ledgers[-1 - event.which % len(self.ledgers)])
                world.ledger_lost = True
            case "hold" if world.ledger is not None:
                world.record(edits.set_hold(Hold(Reason.HELD, "why", "ops", world.now)))
            case "release" if world.ledger is not None:
                world.record(edits.RELEASE_HOLD)
            case "retire" if world.ledger is not None:
                hashes = frozenset(entry.hash for entry in world.ledger.retiring)
                world.record(edits.ForceRetireKeys(hashes))
            case _:
                pass


def run_events(sequence: list[Event]) -> World:
    """Run the events, let every claim expire, resync, and return the world."""
    simulation = RandomWalk()
    simulation.step(Event("nothing", timedelta(), 0, listing=False))
    for event in sequence:
        simulation.step(event)
    simulation.step(Event("nothing", HOUR, 0, listing=True))
    return simulation.world


walk_settings = settings(max_examples=60, suppress_health_check=list(HealthCheck))


@pytest.mark.slow
@walk_settings
@given(events)
def test_after_any_events_the_planner_converges_and_the_ledger_matches_the_secret(
    story: list[Event],
) -> None:
    world = run_events(story)
    assert world.run(listing=True).action is None
    ledger = world.ledger
    assert ledger is not None
    assert ledger.claim is None
    if ledger.served is not None:
        assert ledger.served.value_sha256 == world.value
    elif world.value is not None:
        assert ledger.foreign is not None


@pytest.mark.slow
@walk_settings
@given(events)
@example(
    [
        Event("die rotating", HOUR, 2, listing=False),
        Event("restore ledger", timedelta(seconds=1), 1, listing=False),
    ]
)
def test_after_any_events_the_ledger_tracks_or_reports_every_key_that_rotator_created(
    story: list[Event],
) -> None:
    world = run_events(story)
    assert world.ledger is not None
    untracked = {key.hash for key in own_keys(world) if not world.ledger.tracks_key(key.hash)}
    # A key that is newer than a restored ledger may be a copy's, so it is only reported.
    was_restored = any(event.what == "restore ledger" for event in story)
    forgotten = untracked - set(world.ledger.unexplained if was_restored else ())
    assert not forgotten


@walk_settings
@given(events)
def test_after_any_events_the_served_key_is_enabled_unless_an_operator_disabled_it(
    story: list[Event],
) -> None:
    world = run_events(story)
    key = world.keys.get(world.value or "")
    # A restored compromised key stays disabled, and a hold delays its replacement.
    leaked = world.existing_ledger.served is not None and world.existing_ledger.served.compromised
    if key is not None and key.disabled and not world.ledger_lost and not leaked:
        assert key.hash in world.manually_disabled


def test_an_undisturbed_year_serves_a_young_key_all_along_and_leaves_nothing_behind() -> None:
    world = new_world()
    world.run()
    while world.now < NOW + 365 * DAY:
        world.tick(6 * HOUR)
        world.run()
        served = world.keys[world.value or ""]
        assert served.created_at is not None
        assert world.now - served.created_at <= 10 * DAY + 6 * HOUR
        assert not served.disabled
    assert world.executed.count("Rotate") == 37
    assert len(world.keys) <= 2
    assert world.executed.count("Disable") - world.executed.count("Delete") <= 1
