"""A healthy installation sends nothing, despite single failed requests and time asleep."""

import random
from itertools import count

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.integration.health.harness import DAY, HOUR, MODES, STEP

SINGLE_FAILURES = (
    {"api": "openrouter", "kind": FaultKind.CUT},
    {"api": "openrouter", "kind": FaultKind.RATE_LIMIT},
    {"api": "openrouter", "kind": FaultKind.HTML, "status": 403, "path": "*/keys"},
    {"api": "openrouter", "kind": FaultKind.ERROR, "status": 401, "path": "*/keys"},
    # The retries fail too, so that the whole listing does.
    {"api": "openrouter", "kind": FaultKind.ERROR, "path": "*/keys", "count": 3},
    {"api": "vault", "kind": FaultKind.CUT},
    {"api": "vault", "kind": FaultKind.ERROR, "status": 503},
    {"api": "vault", "kind": FaultKind.ERROR, "method": "POST", "path": "*/last-run"},
)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(
    "hours",
    [
        pytest.param(len(SINGLE_FAILURES), marks=pytest.mark.slow, id="each failure"),
        pytest.param(30 * 24, marks=pytest.mark.full, id="month"),
    ],
)
def test_one_failed_request_every_hour_sends_nothing(unattended, mode, hours):
    failures = list(SINGLE_FAILURES) * (hours // len(SINGLE_FAILURES))
    random.Random(1).shuffle(failures)
    with unattended(mode, "stand", step=HOUR / 2) as rig:
        rig.start()
        for failure in failures:
            fault = rig.sandbox.faults.add(Fault(**failure))
            pings = [rig.advance(HOUR / 2), rig.advance(HOUR / 2)]
            assert rig.sandbox.faults.hits(fault), failure
            assert any(pings), failure
            assert not rig.take_notifications(), failure


@pytest.mark.full
@pytest.mark.parametrize("mode", MODES)
def test_no_single_request_of_an_idle_hour_causes_a_notification(unattended, mode, monkeypatch):
    with unattended(mode, "stand", step=HOUR) as rig:
        rig.start()
        faults = rig.sandbox.faults
        trigger = faults.trigger
        requests = []

        def fail_at_position(*request):
            if len(requests) == position:
                faults.add(Fault(kind=FaultKind.HTML, status=502))
            requests.append(request)
            return trigger(*request)

        for position in count():
            requests.clear()
            with monkeypatch.context() as patch:
                patch.setattr(faults, "trigger", fail_at_position)
                rig.advance(HOUR)
            if position >= len(requests):
                break
            rig.advance(HOUR)
            assert not rig.take_notifications(), requests[position]
        assert position > 10


@pytest.mark.table
@pytest.mark.parametrize(
    ("mode", "was_offline_before"), [("runs", False), ("daemon", False), ("daemon", True)]
)
def test_a_laptop_that_wakes_without_a_network_sends_nothing(unattended, mode, was_offline_before):
    with unattended(mode) as rig:
        rig.start()
        rig.openrouter.down()
        if was_offline_before:
            rig.advance(2 * STEP)
        rig.stand.times.shift += 3 * DAY
        rig.advance(STEP)
        rig.openrouter.up()
        assert rig.advance(2 * STEP)
        assert not rig.take_notifications()


def test_a_policy_from_before_the_liveness_record_is_no_failure(unattended):
    with unattended("runs", "stand", step=HOUR) as rig:
        paths = ("apps/*", "rotator/targets/*", "rotator/installation")
        rules = {f"secret/+/{path}": {"create", "read", "update"} for path in paths}
        rig.sandbox.vault.add_policy("old", rules)
        rig.token_file.write_text(rig.sandbox.vault.add_token(("old",)))
        rig.start()
        assert rig.advance(HOUR)
        assert not rig.take_notifications()
