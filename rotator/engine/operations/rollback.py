"""Manual rollback to an old key (`rotator rollback`)."""

from copy import replace
from functools import partial

from rotator.core.formatting import short_hash
from rotator.core.ledger import edits
from rotator.core.ledger.model import FailureRecord
from rotator.core.model.actions import Finding, RollBackKey
from rotator.core.model.outcome import Outcome, ResultCode
from rotator.core.model.request import OperatorRequest, RollbackSelection
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.rollback import choose_rollback_key, find_key_rollback_blocker
from rotator.core.reasons import NON_RETRYABLE, Reason
from rotator.core.rules.desired_state import is_compromised
from rotator.engine.observation.peer_ledgers import observe_stale_peers, scan_peer_ledgers
from rotator.engine.operations.ledger_edits import edit_ledger, edit_peer_ledgers
from rotator.engine.operations.loop import run_until
from rotator.engine.operations.operation import Operation, resolve_key_prefix
from rotator.engine.operations.outcome import (
    baseline_key,
    confirm_published,
    failure_outcome,
    finding_outcome,
)
from rotator.engine.reconcile import ReconcileReport, reconcile
from rotator.engine.storage.max_age_records import postpone_max_age
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS

_NON_RETRYABLE_ROLLBACK = NON_RETRYABLE | {
    Reason.OLD_KEY_GONE,
    Reason.OLD_KEY_REFUSED,
    Reason.VALUE_GONE,
    Reason.FIELD_CHANGED,
}


def roll_back_key(operation: Operation, prefix: str | None) -> Outcome:
    """Publish an old key again, and return once the secret contains it.

    A leaked key that is named by `prefix` loses its `compromised` flag, in other targets' ledgers
    too. If the rollback is blocked or times out, the outcome says why.

    This first waits for any change in progress. If `prefix` names the served key, nothing is
    published and the result is `UNCHANGED`.

    Args:
        prefix: the start of the key's hash, or None for the key that was served most recently.

    Raises:
        UnknownKeyError: the prefix matches no key, or more than one.
    """
    context = operation.context
    target = operation.target
    # The planner rejects a key that another target uses, so it has to know the other targets.
    observe_stale_peers(context, target.name, ())
    scan_peer_ledgers(context, EMERGENCY_WAIT_SECONDS)
    snapshot: Snapshot | Outcome = run_until(
        operation, OperatorRequest(rollback=RollbackSelection()), partial(_check_idle, operation)
    )
    if isinstance(snapshot, Outcome):
        return snapshot
    old_hash = baseline_key(snapshot.request)
    key = _select_key(operation, snapshot, prefix)
    if isinstance(key, Outcome):
        return key
    operation.audit("rollback", key, key)
    if finding := find_key_rollback_blocker(snapshot, key):
        return finding_outcome(operation, finding, old_hash)
    if prefix is not None and key in snapshot.peer_entries and is_compromised(snapshot, key):
        # Flag the key in this ledger before the peers' flags are cleared, so that the key counts as
        # leaked until it is served again.
        edit_ledger(context, target, edits.MarkKeyCompromised(key))
        edit_peer_ledgers(context, target.name, key, edits.ClearKeyCompromised(key))
    request = OperatorRequest(rollback=RollbackSelection(key, is_auto_selected=prefix is None))
    check = partial(_check_rolled_back, operation, key, old_hash, snapshot.ledger.failure)
    outcome: Outcome = run_until(operation, request, check)
    return replace(outcome, old=old_hash)


def _check_idle(operation: Operation, report: ReconcileReport) -> Snapshot | Outcome | None:
    """Return the snapshot once no change is in progress, or an outcome if rollback is blocked.

    Any finding counts as blocking. None means that the caller must reconcile again.
    """
    plan = report.plan
    snapshot = report.snapshot
    if plan is None or snapshot is None or plan.action is not None:
        return None
    if plan.reason is Reason.CLAIMED or plan.needs:
        return None
    if not plan.findings:
        return snapshot
    return finding_outcome(operation, plan.findings[0], baseline_key(snapshot.request))


def _select_key(operation: Operation, snapshot: Snapshot, prefix: str | None) -> str | Outcome:
    """Return the hash of the key to roll back to, or the outcome if there is nothing to publish.

    With `prefix`, this is the matching key. If that key is already served, the secret is read to
    confirm it, and the outcome is `UNCHANGED`, or a failure if it is not confirmed. A prefix that
    matches no key, or several, raises `UnknownKeyError`.

    Without `prefix`, `choose_rollback_key` decides, and its finding becomes the outcome. If the
    served key has changed since the command began, the outcome is `ATTENTION` instead.
    """
    ledger = snapshot.ledger
    old_hash = baseline_key(snapshot.request)
    served = ledger.served.hash if ledger.served is not None else None
    if prefix is not None:
        key = resolve_key_prefix(operation.target, ledger, prefix)
        if key == served:
            return confirm_published(operation, None, ledger, old_hash, ResultCode.UNCHANGED)
        return key
    if served != old_hash:
        # "The previous key" is no longer the key that the operator meant.
        detail = "The served key has changed since the command began: see `rotator status`."
        return Outcome(
            operation.name, ResultCode.ATTENTION, old_hash, reason=Reason.VALUE_MOVED, detail=detail
        )
    choice = choose_rollback_key(snapshot)
    return (
        finding_outcome(operation, choice, old_hash) if isinstance(choice, Finding) else choice.hash
    )


def _check_rolled_back(
    operation: Operation,
    key_hash: str,
    old_hash: str | None,
    earlier_failure: FailureRecord | None,
    report: ReconcileReport,
) -> Outcome | None:
    """Return the outcome once the key is served or cannot be, or None to keep trying.

    If the key is served but marked as leaked, this reconciles once to replace it, and fails.

    Args:
        earlier_failure: the failure that the ledger recorded before the rollback, which is ignored.
    """
    ledger = report.ledger
    plan = report.plan
    if ledger is not None and ledger.served is not None and ledger.served.hash == key_hash:
        if not ledger.served.compromised:
            postpone_max_age(operation.context, operation.target, ledger.served)
            return confirm_published(operation, report, ledger, old_hash, ResultCode.ROLLED_BACK)
        reconcile(operation.context, operation.target)  # replaces the key, as a daemon would
        hint = f"run `rotator status {operation.name}` to see which key is served now"
        detail = f"{short_hash(key_hash)} is marked as leaked, so it cannot remain the served key: {hint}."
        return Outcome(operation.name, ResultCode.FAILED, reason=Reason.COMPROMISED, detail=detail)
    if RollBackKey in report.executed_actions:
        detail = (
            f"{short_hash(key_hash)} was served again, but has been replaced since: run "
            f"`rotator status {operation.name}` to see which key is served now."
        )
        return Outcome(
            operation.name, ResultCode.ATTENTION, reason=Reason.VALUE_MOVED, detail=detail
        )
    if plan is not None and plan.action is None and plan.findings:
        finding = plan.findings[0]
        return None if finding.reason is Reason.CLAIMED else finding_outcome(operation, finding)
    failure = report.failure if report.failure != earlier_failure else None
    if failure is not None and failure.reason in _NON_RETRYABLE_ROLLBACK:
        return failure_outcome(operation, report, old_hash)
    return None
