"""Decides whether a disable of the served key is rotator's own, which is undone, or an operator's.

`disable_claimed` records the decision, so that a failing request to enable the key is retried
for however long that takes.
"""

from rotator.core.ledger import edits
from rotator.core.ledger.late_disables import is_disable_in_flight
from rotator.core.model.actions import NeedKeyLookup, Plan, UpdateLedger
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason


def plan_disable_attribution(snapshot: Snapshot) -> Plan | None:
    """Plan to clear an active target's flag once its key works, or to set it after a late disable.

    The flag is cleared immediately and not after a wait, because the next run may be a day later,
    and would take an operator's disable in between for rotator's own.
    """
    served = snapshot.served
    key = snapshot.find_served_key()
    if served is None or key is None or served.compromised or snapshot.request is not None:
        return None
    if key.disabled is served.disable_claimed:
        return None
    if key.disabled and not is_disable_in_flight(snapshot.ledger, key.hash, snapshot.store_now):
        return None
    if key.hash not in snapshot.lookups:  # A listing may predate rotator's last change of the key.
        return Plan(Reason.DISABLED_BY_US, needs=(NeedKeyLookup(key.hash),))
    return Plan(Reason.DISABLED_BY_US, UpdateLedger(edits.SetOwnDisable(key.disabled)))
