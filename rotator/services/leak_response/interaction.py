"""The confirmations that a leak response asks for, and the callbacks that report its progress."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

from rotator.config import Config
from rotator.core.keys.leak_response import (
    DisableStrategy,
    LeakAssessment,
    ReplaceStrategy,
    RetireStrategy,
)
from rotator.services.leak_response.results import CandidateResult


@dataclass(frozen=True, slots=True)
class ConfirmStop:
    """Stop the key in this way?"""

    strategy: ReplaceStrategy | RetireStrategy | DisableStrategy


@dataclass(frozen=True, slots=True)
class ConfirmHashLeaked:
    """Has the key leaked, although the input has only its hash? Logs contain hashes of healthy keys."""


@dataclass(frozen=True, slots=True)
class ConfirmForcedStop:
    """Stop the key directly at OpenRouter, after its target has failed to stop it?

    Attributes:
        cause: why the target failed.
        deletes: whether the key will be deleted instead of only disabled.
    """

    cause: str
    deletes: bool


@dataclass(frozen=True, slots=True)
class ConfirmOtherInstallation:
    """Delete a key of another installation, whose `target` will then have no working key?"""

    target: str


LeakConfirmation = ConfirmStop | ConfirmHashLeaked | ConfirmForcedStop | ConfirmOtherInstallation
"""Each one is about the key that was last passed to `LeakCallbacks.on_identified`."""


@dataclass(frozen=True, slots=True)
class LeakCallbacks:
    """Optional callbacks for a caller that shows progress or handles signals.

    Attributes:
        on_connected: called before the first lookup, if there is a configuration.
        on_identified: takes a key's label, its hash and what is known about it, before any
            confirmation for that key.
        on_result: takes each result immediately, before the wait for propagation.
        defer_interrupts: entered while a key is being stopped, and during the wait. Inside the
            block, a signal should only set `Caller.stopping`, so that the current step completes.
    """

    on_connected: Callable[[Config], None] = lambda _: None
    on_identified: Callable[[str, str, LeakAssessment], None] = lambda *_: None
    on_result: Callable[[CandidateResult], None] = lambda _: None
    defer_interrupts: Callable[[], AbstractContextManager[object]] = nullcontext
