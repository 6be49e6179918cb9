"""A deployment's `rotator rotate` between scheduled runs hides no failure of an old key's step."""

import json
from datetime import timedelta

import pytest

from rotator.engine.storage.liveness import LIVENESS_DOCUMENT
from rotator.sandbox.faults import Fault, FaultKind
from rotator.wiring import Runtime
from tests.support.clock import skip_sleeps
from tests.support.notifications import configure_lists
from tests.support.scenarios.existing_keys import run

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")

NAME = "billing-api"
POLICY = 'every = "90d"\ngrace = "4h"\nquarantine = "4h"'
HOUR = timedelta(hours=1)
DAY = 24 * HOUR
METHODS = {"disable": "PATCH", "delete": "DELETE", "lookup": "GET"}


def set_up(stand, receiver, *, has_hook=False):
    """Rotate once, and return the old key. The hook fails for the keys in the file `stuck`."""
    more = f"[notify]\n{configure_lists(stand.folder, to=receiver)}"
    if has_hook:
        (stand.folder / "stuck").touch()
        call = ["sh", "-c", f'! grep -q "$ROTATOR_KEY" {stand.folder}/stuck']
        more += f'[[hook]]\non = "before_disable"\ncall = {json.dumps(call)}\n'
    stand.write(policy=POLICY, more=more)
    run(stand, "run", "--once")
    return rotate(stand)


def rotate(stand):
    replaced = stand.served()
    stand.times.advance(timedelta(minutes=1))
    run(stand, "rotate", NAME)
    return replaced


def run_after(stand, duration):
    stand.times.advance(duration)
    return stand.call("run", "--once").exit_code


def reject(stand, **request):
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, count=None, status=400, **request))


def fail(stand, step, key):
    """Let a step fail for one key, and return after the first run that it fails."""
    if step == "hook":
        (stand.folder / "stuck").write_text(key)
    else:
        reject(stand, api="openrouter", method=METHODS[step], path=f"*/{key}")
    assert any(run_after(stand, DAY) for _ in range(4))


def count_alerts(receiver):
    return sum("a change keeps failing" in message["title"] for message in receiver.messages)


def read_failures(stand):
    return stand.sandbox.vault.read(f"rotator/{LIVENESS_DOCUMENT}")["data"].get("failures")


@pytest.mark.parametrize("step", ["disable", "delete", "hook", "lookup"])
def test_a_failure_is_notified_once_after_an_hour(stand, receiver, step):
    fail(stand, step, set_up(stand, receiver, has_hook=step == "hook"))
    counts = []
    for _ in range(5):
        rotate(stand)
        assert run_after(stand, 0.4 * HOUR) == 1
        counts.append(count_alerts(receiver))
    assert counts == [0, 0, 1, 1, 1]


@pytest.mark.parametrize("step", ["disable", "delete", "hook"])
def test_a_stuck_key_keeps_no_later_key_working(stand, receiver, step):
    fail(stand, step, set_up(stand, receiver, has_hook=step == "hook"))
    later = []
    for _ in range(5):
        later.append(rotate(stand))
        assert stand.call("status").exit_code == 0
        assert run_after(stand, DAY) == 1
    assert not any(map(stand.sandbox.account.works, later[:-1]))
    assert count_alerts(receiver) == 1


def test_the_embedded_store_passes_the_failure_on_too(embedded, receiver, monkeypatch):
    skip_sleeps(embedded.times, monkeypatch.setattr)
    fail(embedded, "hook", set_up(embedded, receiver, has_hook=True))
    rotate(embedded)
    assert run_after(embedded, DAY) == 1
    assert count_alerts(receiver) == 1


@pytest.mark.parametrize("is_failing", [True, False])
def test_a_daily_delivery_hides_no_failing_hook(stand, receiver, is_failing):
    old = set_up(stand, receiver, has_hook=True)
    with stand.path.open("a") as config:
        config.write('[[hook]]\non = "published"\ncall = ["true"]\n')
    if is_failing:
        fail(stand, "hook", old)
    for _ in range(3):
        run(stand, "deliver", NAME)
        assert run_after(stand, DAY) == is_failing
    assert count_alerts(receiver) == is_failing


def test_a_failure_that_has_ended_is_forgotten(stand, receiver):
    fail(stand, "disable", set_up(stand, receiver))
    assert read_failures(stand)[0][:2] == [NAME, "openrouter: disable key"]
    later = rotate(stand)
    stand.sandbox.faults.clear()
    assert run_after(stand, HOUR / 4) == 0
    assert read_failures(stand) is None
    fail(stand, "disable", later)
    assert count_alerts(receiver) == 0


def test_a_failure_that_an_operator_has_ended_is_not_continued(stand, receiver):
    stuck = set_up(stand, receiver)
    fail(stand, "disable", stuck)
    later = rotate(stand)
    stand.sandbox.faults.clear()
    run(stand, "retire", NAME, stuck)
    fail(stand, "disable", later)
    assert count_alerts(receiver) == 0


def test_a_run_that_cannot_read_the_target_keeps_its_failure(stand, receiver):
    fail(stand, "disable", set_up(stand, receiver))
    recorded = read_failures(stand)
    rotate(stand)
    reject(stand, api="vault", path=f"*/targets/{NAME}")
    assert run_after(stand, HOUR / 4) == 1
    assert read_failures(stand) == recorded


def test_only_a_few_failures_are_recorded(stand, monkeypatch):
    monkeypatch.setattr("rotator.engine.storage.liveness._MAX_FAILURES", 1)
    stand.write(["one", "two"])
    reject(stand, api="openrouter", method="POST")
    stand.call("run", "--once")
    assert len(read_failures(stand)) == 1


def test_a_healthy_rotation_without_a_hook_does_not_read_the_failures(stand, receiver, monkeypatch):
    monkeypatch.setattr(Runtime, "_read_last_failures", lambda _: pytest.fail("a needless read"))
    old = set_up(stand, receiver)
    assert not any(run_after(stand, DAY) for _ in range(4))
    assert stand.issued()[old]["deleted"]
