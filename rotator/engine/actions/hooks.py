"""Runs the configured hooks. A hook gets paths and hashes, but never a key's plaintext."""

from __future__ import annotations

from rotator.core.ledger import edits
from rotator.core.model.actions import RunHooks
from rotator.core.reasons import Reason
from rotator.core.target import HookEvent, SecretRef
from rotator.engine.actions.attempt import ActionAttempt, ActionFailedError
from rotator.engine.storage.audit import run_audited
from rotator.errors import ServiceError
from rotator.events import HookRun


def run_publish_hooks(attempt: ActionAttempt, action: RunHooks) -> None:
    """Run the `published` hooks for the served key, and record in the ledger that they ran.

    Hooks run at least once: if the process dies before the ledger is written, they run again.

    Raises:
        ActionFailedError: a hook failed. All of the hooks run again on the retry.
    """
    served = attempt.snapshot.ledger.served
    # The planner runs these hooks only for a served key.
    assert served is not None
    version = served.secret_version
    run_hooks(
        attempt, HookEvent.PUBLISHED, action.key, attempt.snapshot.target.secret, version=version
    )
    attempt.edit_ledger(edits.RecordHooksRun(action.key))


def run_hooks(
    attempt: ActionAttempt,
    event: HookEvent,
    key_hash: str,
    secret: SecretRef,
    *,
    version: int | None = None,
) -> None:
    """Run the target's hooks for an event, if it has any, and audit the run.

    `version` is the secret version that contains the key, or None to pass no version to the hooks.

    Raises:
        ActionFailedError: a hook failed.
    """
    context, target = attempt.context, attempt.snapshot.target
    if event not in attempt.snapshot.hook_events:
        return
    variables = {
        "event": str(event),
        "target": target.name,
        "secret": secret.path,
        "field": secret.field,
        "key": key_hash,
        "version": str(version or ""),
    }
    intent = attempt.build_intent(HookRun, str(event), key_hash=key_hash, on=str(event))
    try:
        run_audited(context, intent, lambda: context.hooks.run(event, target.name, variables))
    except ServiceError as error:
        raise ActionFailedError(Reason.HOOK_FAILED, str(error)) from None
