"""An old key that no longer works has no stage that says that it does."""

from copy import replace

import pytest

from rotator.core.reasons import Reason
from rotator.core.status.labels import count_old_keys, get_stage
from rotator.core.status.target_status import build_target_status
from tests.support.samples.builders import DAY, HOUR, NOW, plan
from tests.support.samples.fleets import healthy_snapshot


@pytest.mark.parametrize(
    ("age", "stop", "expires_at", "stage"),
    [
        (HOUR, None, None, "grace"),
        (HOUR, None, NOW + HOUR, "grace"),
        (HOUR, None, NOW, "rejected"),
        (HOUR, Reason.GONE, None, "rejected"),
        (30 * HOUR, Reason.DISABLED, None, "rejected"),
        (3 * DAY, None, NOW, "quarantine"),
    ],
)
def test_a_stopped_or_expired_key_is_rejected(age, stop, expires_at, stage):
    snapshot = healthy_snapshot(0, age=age)
    status = build_target_status(snapshot, plan(snapshot, NOW))
    (old,) = status.retiring
    old = replace(old, stop=stop, key=replace(old.key, expires_at=expires_at))
    assert get_stage(status, old) == stage
    assert count_old_keys(replace(status, retiring=(old,)), str) == f"1 {stage}"
