"""Stops one leaked key: replaces it where it is served, then disables or deletes it."""

from collections.abc import Callable
from copy import replace

from rotator.core.formatting import format_limit, format_money, format_names
from rotator.core.keys.leak_response import (
    MANUAL_DELETE_ADVICE,
    DisableStrategy,
    LeakAssessment,
    ManualStrategy,
    NoActionStrategy,
    OtherInstallationStrategy,
    ReplaceStrategy,
    RetireStrategy,
    choose_stop_strategy,
)
from rotator.core.keys.owner import KeyRole
from rotator.core.model.outcome import Outcome, ResultCode
from rotator.core.reasons import Reason
from rotator.engine.actions.direct import force_delete_key, set_key_disabled
from rotator.engine.actions.errors import ActionFailedError
from rotator.engine.key_rule.change import keep_disabled
from rotator.engine.observation.peer_ledgers import observe_stale_peers
from rotator.engine.operations.emergency import stop_leak
from rotator.engine.storage.audit import audit_command
from rotator.engine.storage.key_records import may_enable_later
from rotator.errors import ServiceError
from rotator.services.common.connection import current_operator
from rotator.services.leak_response.identify import IdentifiedKey
from rotator.services.leak_response.interaction import (
    ConfirmForcedStop,
    ConfirmOtherInstallation,
    ConfirmStop,
    LeakCallbacks,
    LeakConfirmation,
)
from rotator.services.leak_response.propagation import is_stopped, remaining_propagation
from rotator.services.leak_response.results import StopResult
from rotator.services.leak_response.scope import LeakScope

_REPLACEMENT_TIMEOUT_SECONDS = 15.0
"""How long a target may take to get a new key. After that, the leaked key is disabled anyway."""

_DEACTIVATED = frozenset({Reason.SUSPENDED, Reason.ENDED, Reason.OVER_LIMIT})
"""A target that is deactivated for one of these reasons needs no replacement key."""

_STILL_WORKS = "The key still works."


def interrupted_result(leak: LeakAssessment) -> StopResult:
    """Return the result for a key whose confirmation the operator has interrupted."""
    detail = "Interrupted at the confirmation. To finish, run the command again."
    if leak.works and not leak.is_missing:
        detail = f"{detail} {_STILL_WORKS}"
    return StopResult(stopped=not leak.works, detail=detail, interrupted=True)


def may_be_enabled(scope: LeakScope, key: IdentifiedKey) -> bool:
    """Return whether the rule for unmanaged keys may enable the key after it is stopped."""
    leak = key.leak
    if not (leak.has_configuration and leak.is_listed):
        return False
    if leak.owner.role in (KeyRole.SERVED, KeyRole.OLD):
        return False
    return may_enable_later(scope.context, key.issued, has_rule=scope.has_key_rule)


def make_permanent(scope: LeakScope, key: IdentifiedKey, result: StopResult) -> StopResult:
    """Cancel a stopped key's pending enabling. If that fails, the key does not count as stopped."""
    if not result.stopped or result.deleted or not may_be_enabled(scope, key):
        return result
    try:
        if not key.leak.works:
            audit_command(scope.context, "leaked", None, current_operator(), key=key.issued.hash)
        keep_disabled(scope.context, key.issued.hash)
    except ServiceError as error:
        detail = f"The key is disabled, but may be enabled when its limit resets: {str(error).rstrip('.')}."
        return replace(
            result,
            stopped=False,
            propagation_seconds=0.0,
            detail=f"{detail} {MANUAL_DELETE_ADVICE}",
        )
    return replace(result, detail=result.detail or "The key stays disabled when its limit resets.")


class KeyStopper:
    """Stops one identified key, with as little harm to its applications as possible."""

    def __init__(
        self,
        scope: LeakScope,
        key: IdentifiedKey,
        confirm: Callable[[LeakConfirmation], bool],
        callbacks: LeakCallbacks,
    ) -> None:
        self._scope = scope
        self._context = scope.context
        self._key = key
        self._confirm = confirm
        self._callbacks = callbacks

    def stop(self) -> StopResult:
        """Choose a strategy, ask for confirmation, and execute the strategy.

        Nothing is changed if the key needs no action, if only the operator can stop it, or if the
        operator declines. An old key that no longer works is retired without confirmation. A
        `ServiceError` during the execution is returned as a result that is not stopped.
        """
        leak = self._key.leak
        strategy = choose_stop_strategy(leak)
        match strategy:
            case NoActionStrategy():
                return StopResult(stopped=True)
            case ManualStrategy():
                return StopResult(not leak.works, strategy.description, needs_attention=True)
            case OtherInstallationStrategy():
                confirmed = self._confirm(ConfirmOtherInstallation(strategy.target))
                if_declined = f"Nothing was changed. {strategy.description}"
            case ReplaceStrategy() | RetireStrategy() | DisableStrategy():
                self._warn_about_files()
                harmless = isinstance(strategy, RetireStrategy) and not leak.works
                confirmed = harmless or self._confirm(ConfirmStop(strategy))
                effect = strategy.description[0].lower() + strategy.description[1:]
                if_declined = f"Nothing was changed. If you confirm or add --yes, {effect}"
        if not confirmed:
            detail = f"{if_declined} {_STILL_WORKS}" if leak.works else if_declined
            return StopResult(not leak.works, detail, needs_attention=True)
        # Defer interrupts, so that Ctrl-C cannot end the process between two of the writes.
        with self._callbacks.defer_interrupts():
            try:
                return self._execute(strategy)
            except ServiceError as error:
                detail = f"It may still work: {str(error).rstrip('.')}. {MANUAL_DELETE_ADVICE}"
                return StopResult(stopped=False, detail=detail)

    def _warn_about_files(self) -> None:
        """Warn that a file from which the key may have leaked is about to get its replacement."""
        target = self._context.fleet.index.find_target(self._key.leak.owner.target or "")
        if target is not None and target.files:
            self._scope.caller.warn(
                f"if the key leaked from {format_names(target.files)}, the new key will leak too: "
                f"close that leak, then run `rotator rotate {target.name} --compromised`."
            )

    def _execute(
        self,
        strategy: ReplaceStrategy | RetireStrategy | DisableStrategy | OtherInstallationStrategy,
    ) -> StopResult:
        """Stop the key, and return a result that says whether it is stopped.

        The key is also deleted if a target may be left serving the disabled key. Without a
        configuration, the key is always deleted, because its targets are unknown. A key that could
        not be stopped is not deleted. For a key that worked, the result has the remaining
        propagation time.
        """
        leak = self._key.leak
        if isinstance(strategy, ReplaceStrategy | RetireStrategy):
            result = self._stop_through_target(strategy)
        else:
            result = self._stop_directly(strategy)
        deletes = isinstance(strategy, DisableStrategy) and strategy.deletes
        if result.stopped and (result.targets_without_key or deletes):
            # A target may still serve the key. rotator replaces a deleted key automatically, but
            # treats a disabled key as an operator's decision, and would leave it in place.
            self._delete()
            result = replace(result, deleted=True)
        if result.stopped and leak.works:
            seconds = remaining_propagation(self._context, self._key.candidate)
            return replace(result, propagation_seconds=seconds)
        return result

    def _stop_directly(self, strategy: DisableStrategy | OtherInstallationStrategy) -> StopResult:
        """Disable a key that is in no readable ledger, then replace it if a target serves it.

        The returned result says whether the key is stopped, and which targets got or lack a key. No
        replacement is attempted for another installation's key, if the disable had no effect, if
        the strategy has no targets at risk, or if no targets are loaded.
        """
        at_risk = strategy.targets_at_risk
        result = self._disable(StopResult(stopped=False, targets_without_key=at_risk))
        may_be_served = isinstance(strategy, DisableStrategy) and at_risk and self._scope.targets
        if not (result.stopped and may_be_served):
            return result
        configured = {target.name for target in self._scope.targets}
        unconfigured = tuple(name for name in result.targets_without_key if name not in configured)
        return self._replace_where_served(replace(result, targets_without_key=unconfigured))

    def _stop_through_target(
        self, strategy: ReplaceStrategy | RetireStrategy, *, confirmed: bool = False
    ) -> StopResult:
        """Stop the key through a target's ledger, or else disable it directly. Return the result.

        The direct disable needs another confirmation. If the operator declines or interrupts, the
        result is not stopped. If the target got no new key, other targets that serve the disabled
        key get one afterwards.

        Args:
            confirmed: whether to disable the key directly without another confirmation.
        """
        outcome = self._run_emergency_rotation(strategy.target)
        succeeded = outcome.is_success or outcome.reason in _DEACTIVATED
        result = _summarize_rotation(strategy, outcome, succeeded=succeeded)
        if is_stopped(self._context, self._key.candidate, retry=succeeded):
            return result
        confirmation = ConfirmForcedStop(outcome.detail, deletes=bool(result.targets_without_key))
        if self._scope.caller.should_stop() or not (confirmed or self._confirm(confirmation)):
            detail = f"The key was not disabled: {outcome.detail}"
            return StopResult(stopped=False, detail=detail, replaced=result.replaced)
        result = self._disable(result)
        if outcome.version is not None or not result.stopped:
            return result
        return self._replace_where_served(result, failed_target=strategy.target)

    def _run_emergency_rotation(self, name: str) -> Outcome:
        """Stop the key through the named target. Return a failure as an outcome, not an error."""
        (target,) = (target for target in self._scope.targets if target.name == name)
        operation = self._scope.caller.start_operation(
            self._context, target, _REPLACEMENT_TIMEOUT_SECONDS
        )
        try:
            return stop_leak(operation, self._key.issued.hash)
        except (ServiceError, ActionFailedError) as error:
            return Outcome(name, ResultCode.FAILED, detail=str(error))

    def _replace_where_served(self, result: StopResult, *, failed_target: str = "") -> StopResult:
        """Give a new key to the targets that still serve the disabled key.

        Returns `result` with the new replacements. Targets that are unreadable or got no new key
        are in `targets_without_key`.

        Args:
            result: the result so far.
            failed_target: a target to skip, because its rotation has just failed.
        """
        unreadable = observe_stale_peers(self._context, failed_target, [self._key.issued.hash])
        serving = self._context.fleet.index.other_targets_serving(
            self._key.issued.hash, failed_target
        )
        replaced = result.replaced
        if serving:  # the rotation of one target also replaces the key in the others
            replaced += self._stop_through_target(
                ReplaceStrategy(min(serving)), confirmed=True
            ).replaced
        affected = {*result.targets_without_key, *unreadable, *serving}
        without_key = affected - {outcome.name for outcome in replaced}
        return replace(result, replaced=replaced, targets_without_key=tuple(sorted(without_key)))

    def _disable(self, result: StopResult) -> StopResult:
        """Disable the key at OpenRouter, even if a target serves it, and verify the effect.

        Returns `result` with `stopped` updated, and with advice if the key still works.
        """
        set_key_disabled(
            self._context, self._key.issued, disabled=True, by=current_operator(), command="leaked"
        )
        stopped = is_stopped(self._context, self._key.candidate)
        return replace(
            result, stopped=stopped, detail=result.detail if stopped else MANUAL_DELETE_ADVICE
        )

    def _delete(self) -> None:
        """Delete the key. Its spending is audited first, because OpenRouter forgets it."""
        key = self._key.issued
        target = self._key.leak.owner.target
        monthly = f"{format_money(key.credits.monthly)} of it this month"
        spending = f"deletes it; it had spent {format_money(key.credits.total)}, {monthly}"
        audit_command(self._context, "leaked", target, current_operator(), spending, key.hash)
        force_delete_key(self._context, key, target)
        if self._scope.needs_adoption and key.limit is not None:
            limit = format_limit(key.limit, key.limit_reset)
            self._scope.caller.warn(
                f"the deleted key had a limit of {limit}, which no ledger records: set that limit "
                "on its replacement"
            )


def _summarize_rotation(
    strategy: ReplaceStrategy | RetireStrategy, outcome: Outcome, *, succeeded: bool
) -> StopResult:
    """Return the result of an emergency rotation, assuming that the key has been stopped.

    A serving target without a new key is in `targets_without_key`, unless it is deactivated.
    `succeeded` only selects the detail. A key that was left behind at another path needs attention.
    """
    # With `RetireStrategy`, the key is an old key of the target, which needs no replacement.
    serving = (*((outcome,) if isinstance(strategy, ReplaceStrategy) else ()), *outcome.elsewhere)
    failed = [
        target for target in serving if target.version is None and target.reason not in _DEACTIVATED
    ]
    left_behind = outcome.reason is Reason.LEFT_BEHIND
    if succeeded:
        detail = outcome.detail
    elif left_behind:
        detail = (
            "Applications that read it at another path are now rejected: "
            f"`rotator status {strategy.target}` names the path."
        )
    else:
        detail = "; ".join(f"{target.name}: {target.detail}" for target in failed)
    return StopResult(
        stopped=True,
        detail=detail,
        needs_attention=left_behind,
        replaced=tuple(target for target in serving if target.version is not None),
        targets_without_key=tuple(target.name for target in failed),
        unreplaced=(outcome,) if isinstance(strategy, RetireStrategy) else (),
    )
