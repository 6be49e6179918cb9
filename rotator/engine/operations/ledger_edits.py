"""Writes an operator's decisions to ledgers directly, without a plan or a claim."""

from rotator.core.ledger import edits
from rotator.core.model.actions import UpdateLedger
from rotator.core.reasons import Reason
from rotator.core.target import Target
from rotator.engine.actions.attempt import ActionAttempt
from rotator.engine.actions.errors import ActionFailedError
from rotator.engine.actions.execute import execute_plan
from rotator.engine.actions.rename import complete_rename
from rotator.engine.context import Context
from rotator.engine.observation.observe import Observation, observe
from rotator.engine.observation.resolve_plan import resolve_plan
from rotator.errors import STORE, RejectedError

_MAX_ATTEMPTS = 5


def observe_with_ledger(context: Context, target: Target) -> Observation:
    """Return an observation that has a ledger, creating the target's ledger first if necessary.

    Raises:
        RejectedError: the ledger is unusable, or cannot be created.
        ServiceError: a request to Vault failed.
    """
    for _ in range(_MAX_ATTEMPTS):
        observation = complete_rename(context, observe(context, target))
        stored = observation.snapshot.observed_ledger
        if stored.ledger is not None:
            return observation
        if stored.error is not None:
            raise RejectedError(
                STORE, f"change {target.name}", stored.error.describe(stored.error_detail)
            )
        plan = resolve_plan(context, observation)
        if isinstance(plan.action, UpdateLedger):
            execute_plan(context, observation, plan)
    raise RejectedError(STORE, f"change {target.name}", "its first ledger cannot be written")


def edit_ledger(context: Context, target: Target, edit: edits.LedgerEdit) -> None:
    """Apply an edit to a target's current ledger, and retry if another process wrote first.

    An existing claim is kept: its holder reads the ledger again and continues.

    A target that has no ledger gets one first.

    Raises:
        RejectedError: the ledger is unusable.
        ActionFailedError: other processes keep changing the ledger.
        ServiceError: a request to Vault failed.
    """
    for attempts_left in reversed(range(_MAX_ATTEMPTS)):
        attempt = ActionAttempt.start(
            context, observe_with_ledger(context, target), Reason.REQUESTED
        )
        attempt.operation_id = context.new_id()
        try:
            attempt.edit_ledger(edit)
        except ActionFailedError:
            if not attempts_left:
                raise
        else:
            return


def edit_peer_ledgers(
    context: Context,
    excluded_target: str,
    key_hash: str,
    edit: edits.MarkKeyCompromised | edits.ClearKeyCompromised,
) -> None:
    """Set or clear a key's `compromised` flag in every other target's ledger that lists the key.

    Only the ledgers in this process's index are considered, and those whose flag is already right
    are skipped. The first failure skips the rest.

    Args:
        excluded_target: the name of the target to leave out.

    Raises:
        ActionFailedError, RejectedError, ServiceError: as `edit_ledger`.
    """
    is_leaked = isinstance(edit, edits.MarkKeyCompromised)
    for peer in context.fleet.index.peer_entries(excluded_target, [key_hash]).get(key_hash, ()):
        if peer.key.compromised is not is_leaked:
            edit_ledger(context, peer.target, edit)
            observe_with_ledger(context, peer.target)  # refreshes this process's copy of the entry
