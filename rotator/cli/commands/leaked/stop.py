"""Stops one leaked key: replaces it where it is served, then disables or deletes it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Protocol

from rotator.cli import exit_codes
from rotator.cli.commands.leaked.candidates import (
    FoundKey,
)
from rotator.cli.commands.leaked.lookup import Reach, ask_with_key
from rotator.cli.common.runner import GOOD
from rotator.core.formatting import money
from rotator.core.keys.leak_response import (
    BY_HAND,
    ByHand,
    Disable,
    Leak,
    Nothing,
    OfAnother,
    Replace,
    Retire,
    way_to_stop,
)
from rotator.core.keys.model import ASSUMED_PROPAGATION, IssuedKey, cause_of_death
from rotator.core.model.outcome import Outcome, Verdict
from rotator.core.reasons import Reason
from rotator.engine.actions.attempt import ChangeFailed
from rotator.engine.actions.direct import force_delete_key, set_key_disabled
from rotator.engine.observation.peer_ledgers import look_at_others
from rotator.engine.operations.emergency import stop_leak
from rotator.engine.operations.operation import Operation
from rotator.engine.storage.audit import note
from rotator.errors import ServiceError
from rotator.services.connection import operator

_PATIENCE = 15.0
"""Seconds for which targets may take to get a new key. Then the leaked one is disabled all the same."""

_PAUSES = (0.0, 0.5, 1.0, 2.0)
"""Seconds before each look at whether OpenRouter refuses the key."""

_PAUSED = frozenset({Reason.SUSPENDED, Reason.ENDED, Reason.OVER_LIMIT})


@dataclass(frozen=True, slots=True)
class Ending:
    """How it ended.

    Attributes:
        stopped: whether the key is disabled or deleted, or is rejected anyway.
        detail: what a person should know or do.
        attention: whether somebody has to act.
        replaced: the targets that got a new key.
        without: the targets whose applications may have no working key now.
        propagation_seconds: for how long OpenRouter may still accept the stopped key.
    """

    stopped: bool
    detail: str = ""
    attention: bool = False
    replaced: tuple[Outcome, ...] = ()
    without: tuple[str, ...] = ()
    propagation_seconds: float = 0.0

    @property
    def rejected(self) -> bool:
        """Whether OpenRouter rejects the key now."""
        return self.stopped and not self.propagation_seconds

    @property
    def code(self) -> int:
        if self.attention or self.propagation_seconds or (self.stopped and self.without):
            return exit_codes.ATTENTION
        return exit_codes.DONE if self.stopped else exit_codes.FAILURE


class Operator(Protocol):
    """The person or script that consents to changes, and receives progress messages."""

    def confirm(self, question: str) -> bool: ...

    def confirm_by_name(self, target: str) -> bool:
        """Ask for the name of another installation's target that will have no working key."""

    def progress(self, message: str) -> None: ...


def stop_key(reach: Reach, found: FoundKey, leak: Leak, key: IssuedKey, user: Operator) -> Ending:
    """Do what stops the key, once a person agrees."""
    way = way_to_stop(leak)
    match way:
        case Nothing():
            return Ending(stopped=True)
        case ByHand():
            return Ending(not leak.works, way.sentence, attention=True)
        case OfAnother():
            agreed = user.confirm_by_name(way.target)
            told = f"Nothing was changed. {way.sentence}"
        case Replace() | Retire() | Disable():
            harmless = isinstance(way, Retire) and not leak.works
            agreed = harmless or user.confirm(f"{way.sentence} Go on?")
            told = f"Nothing was changed. With --yes: {way.sentence}"
    if not agreed:
        return Ending(not leak.works, told, attention=True)
    with reach.stopping.listening():
        try:
            ending = _carried_out(reach, found, key, way, user)
            if ending.stopped and (ending.without or not leak.configured):
                # rotator replaces a deleted key by itself. A disabled one may be what somebody wants.
                monthly = f"{money(key.credits.monthly)} of it this month"
                spent = f"deletes it; it had spent {money(key.credits.total)}, {monthly}"
                note(reach.context, "leaked", leak.owner.target, operator(), spent, key.hash)
                force_delete_key(reach.context, key, leak.owner.target)
            seconds = remaining_propagation(reach, found) if ending.stopped and leak.works else 0.0
            return replace(ending, propagation_seconds=seconds)
        except ServiceError as error:
            return Ending(stopped=False, detail=f"It may still work: {error}. {BY_HAND}")


def remaining_propagation(reach: Reach, found: FoundKey) -> float:
    """Return for how many seconds OpenRouter may still accept a key that this process has stopped."""
    return reach.context.propagation.remaining(reach.context.clock.monotonic(), [found.hash])


def _carried_out(
    reach: Reach,
    found: FoundKey,
    key: IssuedKey,
    way: Replace | Retire | Disable | OfAnother,
    user: Operator,
) -> Ending:
    if isinstance(way, Replace | Retire):
        return _through_target(reach, found, key, way, user)
    ending = _switch_off(reach, found, key, Ending(stopped=False, without=way.may_serve))
    unsure = isinstance(way, Disable) and way.may_serve and reach.targets
    if not (ending.stopped and unsure):
        return ending
    ours = {each.name for each in reach.targets}
    outside = tuple(each for each in ending.without if each not in ours)
    return _replace_where_served(reach, found, key, replace(ending, without=outside), user)


def _through_target(
    reach: Reach,
    found: FoundKey,
    key: IssuedKey,
    way: Replace | Retire,
    user: Operator,
    *,
    confirmed: bool = False,
) -> Ending:
    """Have a target that knows the key do it. If it cannot, the key is disabled all the same."""
    (target,) = (each for each in reach.targets if each.name == way.target)
    command = Operation.start(
        reach.context, target, operator=operator(), timeout=_PATIENCE, on_progress=user.progress
    )
    try:
        outcome = stop_leak(command, key.hash)
    except (ServiceError, ChangeFailed) as error:
        outcome = Outcome(target.name, Verdict.FAILED, detail=str(error))
    # The target of an old key has served another one all along.
    served = (*((outcome,) if isinstance(way, Replace) else ()), *outcome.elsewhere)
    failed = [each for each in served if each.version is None and each.reason not in _PAUSED]
    stopped = outcome.verdict in GOOD or outcome.reason in _PAUSED
    left_behind = outcome.reason is Reason.LEFT_BEHIND
    told = "; ".join(f"{each.name}: {each.detail}" for each in failed)
    if left_behind:
        told = (
            "Applications that read it at another path are refused now: "
            f"`rotator status {target.name}` names the path."
        )
    ending = Ending(
        stopped=True,
        detail=outcome.detail if stopped else told,
        attention=left_behind,
        replaced=tuple(each for each in served if each.version is not None),
        without=tuple(each.name for each in failed),
    )
    if _is_stopped(reach, found, _PAUSES if stopped else _PAUSES[:1]):
        return ending
    word = "Delete" if ending.without else "Disable"
    question = f"{outcome.detail} {word} the key all the same?"
    if reach.stopping() or not (confirmed or user.confirm(question)):
        told = f"The key was not disabled: {outcome.detail}"
        return replace(ending, stopped=False, detail=told, attention=False, without=())
    ending = _switch_off(reach, found, key, ending)
    if outcome.version is not None or not ending.stopped:
        return ending
    return _replace_where_served(reach, found, key, ending, user, tried=target.name)


def _replace_where_served(
    reach: Reach,
    found: FoundKey,
    key: IssuedKey,
    ending: Ending,
    user: Operator,
    *,
    tried: str = "",
) -> Ending:
    """Give a new key to whoever still serves the one that is off.

    Args:
        ending: how it ended so far.
        tried: the target that could get no new key just now.
    """
    unread = look_at_others(reach.context, tried)
    others = reach.context.fleet.index.other_targets_serving(key.hash, tried)
    replaced = ending.replaced
    if others:
        rest = _through_target(reach, found, key, Replace(min(others)), user, confirmed=True)
        replaced = (*replaced, *rest.replaced)
    left = {*ending.without, *unread, *others} - {each.name for each in replaced}
    return replace(ending, replaced=replaced, without=tuple(sorted(left)))


def _switch_off(reach: Reach, found: FoundKey, key: IssuedKey, ending: Ending) -> Ending:
    """Disable the key at OpenRouter, whoever uses it."""
    set_key_disabled(reach.context, key, disabled=True, by=operator(), command="leaked")
    stopped = _is_stopped(reach, found)
    return replace(ending, stopped=stopped, detail=ending.detail if stopped else BY_HAND)


def _is_stopped(reach: Reach, found: FoundKey, pauses: tuple[float, ...] = _PAUSES) -> bool:
    """Return whether the key is rejected, or will be once the disable has propagated.

    The wait for that comes after all keys are stopped, so that it delays none of them.
    """
    context = reach.context
    if not context.propagation.knows(found.hash):
        if found.secret is not None and is_rejected(reach, found, pauses[:1]):
            return True
        # A daemon may have disabled the key first.
        if cause_of_death(context.issuer.get(found.hash), context.clock.now()) is not None:
            context.propagation.record(found.hash, ASSUMED_PROPAGATION, context.clock.monotonic())
    return remaining_propagation(reach, found) > 0 or is_rejected(reach, found, pauses)


def is_rejected(reach: Reach, found: FoundKey, pauses: tuple[float, ...] = _PAUSES) -> bool:
    """Ask OpenRouter with the key, if we have it. What was disabled just now may work for another moment."""
    issuer, clock = reach.context.issuer, reach.context.clock
    for pause in pauses:
        clock.sleep(pause)
        if found.secret is not None:
            works = ask_with_key(issuer, found.secret) is not None
        else:
            works = cause_of_death(issuer.get(found.hash), clock.now()) is None
        if not works:
            return True
    return False
