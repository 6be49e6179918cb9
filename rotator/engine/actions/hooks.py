"""Runs the configured hooks. A hook gets paths and hashes; only a push hook gets the key itself."""

from __future__ import annotations

from rotator.core.reasons import Reason
from rotator.core.target import HookEvent, HookInfo, SecretRef
from rotator.engine.actions.attempt import ActionAttempt, ActionFailedError
from rotator.engine.storage.audit import run_audited
from rotator.errors import ServiceError
from rotator.events import HookRun
from rotator.secret import Secret


def run_before_disable_hooks(attempt: ActionAttempt, key_hash: str, secret: SecretRef) -> None:
    """Run the target's `before_disable` hooks for an old key that was served at `secret`.

    Raises:
        ActionFailedError: a hook failed. The remaining hooks were not run.
    """
    for hook in attempt.snapshot.select_hooks(HookEvent.BEFORE_DISABLE):
        run_hook(attempt, hook, key_hash, secret)


def run_hook(
    attempt: ActionAttempt,
    hook: HookInfo,
    key_hash: str,
    secret: SecretRef,
    *,
    version: int | None = None,
    key: Secret | None = None,
) -> None:
    """Run one of the target's hooks, and audit the run.

    Args:
        version: the secret version that contains the key, or None to pass no version to the hook.
        key: the plaintext, for a push hook.

    Raises:
        ActionFailedError: the hook failed.
    """
    context = attempt.context
    variables = {
        "event": str(hook.on),
        "target": attempt.snapshot.target.name,
        "secret": secret.path,
        "field": secret.field,
        "key": key_hash,
        "version": str(version or ""),
    }
    intent = attempt.build_intent(HookRun, str(hook.on), key_hash=key_hash, on=str(hook.on))
    try:
        run_audited(context, intent, lambda: context.hooks.run(hook, variables, key))
    except ServiceError as error:
        raise ActionFailedError(Reason.HOOK_FAILED, str(error)) from None
