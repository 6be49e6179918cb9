"""When services are told that they have a new key."""

from __future__ import annotations

from rotator.core.ledger import edits
from rotator.core.ledger.model import RemovalMode
from rotator.core.model.actions import Plan, RunHooks, UpdateLedger
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.target import HookEvent


def plan_publish_hooks(snapshot: Snapshot) -> Plan | None:
    """Plan to run the hooks for a published key, once for each key.

    A key that was served before there were hooks is old news. Leaked keys are disabled first, and a
    hook that failed waits its time, in which no old key goes.
    """
    ledger = snapshot.ledger
    served, failure = ledger.served, ledger.failure
    if HookEvent.PUBLISHED not in snapshot.hook_events or served is None:
        return None
    if ledger.announced == served.hash or not snapshot.target.is_configured:
        return None
    if ledger.announced is None:
        return Plan(Reason.NOT_ANNOUNCED, UpdateLedger(edits.RecordHooksRun(served.hash)))
    if any(
        each.removal is RemovalMode.AT_ONCE and not each.disabled_at for each in ledger.retiring
    ):
        return None
    if failure is not None and failure.next_try > snapshot.now:
        return None
    return Plan(Reason.NOT_ANNOUNCED, RunHooks(served.hash))
