"""Run the hooks of the configuration. None of them gets a secret."""

from __future__ import annotations

from rotator.core.ledger import edits
from rotator.core.model.actions import RunHooks
from rotator.core.reasons import Reason
from rotator.core.target import HookEvent, SecretRef
from rotator.engine.actions.attempt import ActionAttempt, ActionFailedError
from rotator.engine.storage.audit import run_audited
from rotator.errors import ServiceError
from rotator.events import HookRun


def run_publish_hooks(attempt: ActionAttempt, change: RunHooks) -> None:
    """Run the hooks for a published key, and remember that it is done.

    If the process dies in between, they run once more.

    Raises:
        ChangeFailed: a hook failed; all of them run again later.
    """
    served = attempt.snapshot.ledger.served
    assert served is not None  # the plan is about it
    version = served.secret_version
    run_hooks(
        attempt, HookEvent.PUBLISHED, change.key, attempt.snapshot.target.secret, version=version
    )
    attempt.edit_ledger(edits.RecordHooksRun(change.key))


def run_hooks(
    attempt: ActionAttempt,
    event: HookEvent,
    key: str,
    secret: SecretRef,
    *,
    version: int | None = None,
) -> None:
    """Run the hooks for an event, if there are any.

    Raises:
        ChangeFailed: one failed.
    """
    context, target = attempt.context, attempt.snapshot.target
    if event not in attempt.snapshot.hook_events:
        return
    facts = {
        "event": str(event),
        "target": target.name,
        "secret": secret.path,
        "field": secret.field,
        "key": key,
        "version": str(version or ""),
    }
    intent = attempt.build_intent(HookRun, str(event), key_hash=key, on=str(event))
    try:
        run_audited(context, intent, lambda: context.hooks.run(event, target.name, facts))
    except ServiceError as error:
        raise ActionFailedError(Reason.HOOK_FAILED, str(error)) from None
