"""How often the daemon lists the account's keys."""

from datetime import timedelta
from types import SimpleNamespace
from typing import cast

import pytest

from rotator.core.keys.model import NewKeySpec
from rotator.daemon.account_watch import AccountWatcher
from rotator.daemon.controller.reconciler import Reconciler
from rotator.daemon.jobs import JobSet
from tests.support.engine.harness import EngineHarness
from tests.support.fakes.faults import Kind
from tests.support.samples.fleets import Sample


@pytest.mark.slow
def test_after_a_429_listings_take_half_as_many_calls(stand) -> None:
    harness = EngineHarness()
    for number in range(700):  # Listing them takes eight calls.
        harness.account.make(NewKeySpec(f"made by hand {number}"))
    state = Sample().state(harness.clock)
    state.context = harness.context
    state.config = stand.config()
    reconciler = SimpleNamespace(queue=lambda *_: None)
    watch = AccountWatcher(
        state,
        JobSet(state.watchdog),
        cast("Reconciler", reconciler),
        lambda: harness.context.identity,
    )

    def listings(span: timedelta) -> int:
        before = harness.faults.calls.count("openrouter.list")
        for _ in range(int(span.total_seconds())):
            watch._poll_key_listing()
            harness.clock.advance(timedelta(seconds=1))
        return harness.faults.calls.count("openrouter.list") - before

    assert listings(timedelta(minutes=4)) == 10
    harness.faults.choose = lambda *_: Kind.LIMITED
    assert listings(timedelta(seconds=7)) == 1, "OpenRouter asked for seven seconds"
    harness.faults.choose = lambda *_: None
    assert listings(timedelta(minutes=4)) == 5
    listings(timedelta(hours=1))
    assert listings(timedelta(minutes=4)) == 10
