"""Planning of the `published` hooks, which notify applications of a new key."""

from __future__ import annotations

from rotator.core.ledger import edits
from rotator.core.ledger.model import RemovalMode
from rotator.core.model.actions import Plan, RunHooks, UpdateLedger
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.target import HookEvent


def plan_publish_hooks(snapshot: Snapshot) -> Plan | None:
    """Plan to run the `published` hooks if they have not yet succeeded for the served key.

    The ledger records the key only after the hooks have succeeded, so they run at least once for a
    new key, and may run again after a crash. They do not run for a key from before the target had
    hooks. Such a key is normally recorded already; in a ledger from before hooks existed
    (`announced` is None), the plan only records it.

    Returns None if there is nothing to run: the target has no such hooks or no served key, is no
    longer configured, or has already recorded the key. Also returns None while the hooks must wait,
    either for the disabling of an old key that is due immediately, such as a leaked key, or for the
    target's backoff. The same backoff keeps old keys from being disabled before applications were
    notified.
    """
    ledger = snapshot.ledger
    served, failure = ledger.served, ledger.failure
    if HookEvent.PUBLISHED not in snapshot.hook_events or served is None:
        return None
    if ledger.announced == served.hash or not snapshot.target.is_configured:
        return None
    if ledger.announced is None:
        # The key was published before the target had hooks, so it is not new to applications.
        return Plan(Reason.NOT_ANNOUNCED, UpdateLedger(edits.RecordHooksRun(served.hash)))
    # A slow hook must not delay the disabling of a leaked key.
    if any(
        entry.removal is RemovalMode.AT_ONCE and not entry.disabled_at for entry in ledger.retiring
    ):
        return None
    if failure is not None and failure.next_try > snapshot.now:
        return None
    return Plan(Reason.NOT_ANNOUNCED, RunHooks(served.hash))
