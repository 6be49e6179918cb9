"""Finds the targets whose next step has been waiting for a run for more than a day."""

from copy import replace
from datetime import timedelta

from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.next_rotation import compute_next_rotation
from rotator.core.rules.drain import compute_stage_with_peers

_LATE_AFTER = timedelta(days=1)


def has_late_step(snapshot: Snapshot) -> bool:
    """Return whether a rotation, or a step in an old key's retirement, was already due a day ago."""
    ledger = snapshot.observed_ledger.ledger
    if ledger is None:
        return False
    # The planner reports a due step as due "now", so the rules are evaluated at the earlier time.
    then = replace(
        snapshot, now=snapshot.now - _LATE_AFTER, store_now=snapshot.store_now - _LATE_AFTER
    )
    if then.hold is not None:
        return False
    if any(
        compute_stage_with_peers(then, key).is_due(then.earliest_now) for key in ledger.retiring
    ):
        return True
    rotation = compute_next_rotation(then)
    return rotation is not None and not rotation.is_withheld and rotation.due.at <= then.now
