"""One process restarts an application at most four times in ten seconds, unless a key has leaked."""

from datetime import timedelta

import pytest

from rotator.core.model.request import OperatorRequest
from rotator.engine.fleet.restarts import RestartHistory
from rotator.engine.operations.rotate import rotate_key
from tests.support.engine.delivery_harness import DeliveryHarness
from tests.support.engine.harness import operation
from tests.support.fakes.applications import RESTART

SYSTEMD_START_LIMIT_INTERVAL = timedelta(seconds=10)


@pytest.fixture
def harness():
    """A harness whose process has just restarted the application four times."""
    harness = DeliveryHarness(hooks=(RESTART,))
    harness.run()
    harness.restarts = []
    harness.applications.on_restart = lambda _: harness.restarts.append(harness.clock.now())
    for _ in range(4):
        rotate(harness, OperatorRequest())
    assert harness.restarts[3] - harness.restarts[0] < SYSTEMD_START_LIMIT_INTERVAL / 2
    return harness


def rotate(harness, request):
    rotate_key(operation(harness.context, harness.targets[0]), request)


def test_a_fifth_restart_waits(harness):
    rotate(harness, OperatorRequest())
    waited = harness.restarts[4] - harness.restarts[0]
    assert SYSTEMD_START_LIMIT_INTERVAL <= waited < SYSTEMD_START_LIMIT_INTERVAL * 1.2


def test_the_restart_after_a_leak_does_not_wait(harness):
    harness.exempt_keys.update(harness.account.keys)
    rotate(harness, OperatorRequest(compromised=True))
    harness.run()  # a daemon finishes what the emergency has left
    assert harness.restarts[4] - harness.restarts[0] < SYSTEMD_START_LIMIT_INTERVAL


def test_restarts_that_other_workers_are_still_running_count():
    history = RestartHistory()
    agents = [frozenset({f"/srv/agent{number}", "command"}) for number in range(5)]
    assert [history.try_begin(agent, 0, force=False) for agent in agents] == [True] * 4 + [False]
    assert history.try_begin(frozenset({"/srv/shop", "another command"}), 0, force=False)
    history.end(agents[0], 30)
    assert not history.try_begin(agents[4], 39, force=False)
    assert history.try_begin(agents[4], 40, force=False)
