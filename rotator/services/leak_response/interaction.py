"""The confirmations that a leak response asks for, and the callbacks that report its progress."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext

from rotator.config import Config
from rotator.core.keys.leak_response import (
    DisableStrategy,
    LeakAssessment,
    ReplaceStrategy,
    RetireStrategy,
)
from rotator.core.model.outcome import Outcome
from rotator.services.leak_response.results import CandidateResult
from rotator.structs import Frozen


class ConfirmStop(Frozen):
    """Asks whether to stop the key with this strategy."""

    strategy: ReplaceStrategy | RetireStrategy | DisableStrategy


class ConfirmHashLeaked(Frozen):
    """Asks whether a key has leaked although the input has only its hash, as ordinary logs do."""


class ConfirmShortId(Frozen):
    """Asks whether the key that a short id names is the leaked one. Only a person can answer."""


class ConfirmForcedStop(Frozen):
    """Asks whether to stop the key directly at OpenRouter, after its target's rotation failed.

    Attributes:
        cause: why the target failed.
        deletes: whether the key will be deleted instead of only disabled.
    """

    cause: str
    deletes: bool


class ConfirmOtherInstallation(Frozen):
    """Asks whether to delete another installation's key, leaving `target` without a working key."""

    target: str


LeakConfirmation = (
    ConfirmStop | ConfirmHashLeaked | ConfirmShortId | ConfirmForcedStop | ConfirmOtherInstallation
)
"""Each confirmation is about the key that was last passed to `LeakCallbacks.on_identified`."""


class LeakCallbacks(Frozen):
    """Optional callbacks for a caller that shows progress or handles signals.

    Attributes:
        on_connected: called before the first lookup, if there is a configuration.
        on_identified: takes a key's label, its hash and what is known about it, before any
            confirmation for that key.
        on_result: takes each result immediately, before the wait for propagation.
        defer_interrupts: entered while a key is being stopped, during the deliveries and during
            the wait. Inside the block, a signal should only make `Caller.should_stop` true, so that
            the current step completes.
        on_delivered: takes the affected targets' outcomes, once their keys have been delivered.
        on_files_searched: takes a sentence for each other known file that has a stopped key.
    """

    on_connected: Callable[[Config], None] = lambda _: None
    on_identified: Callable[[str, str, LeakAssessment], None] = lambda *_: None
    on_result: Callable[[CandidateResult], None] = lambda _: None
    defer_interrupts: Callable[[], AbstractContextManager[object]] = nullcontext
    on_delivered: Callable[[Sequence[Outcome]], None] = lambda _: None
    on_files_searched: Callable[[Sequence[str]], None] = lambda _: None
