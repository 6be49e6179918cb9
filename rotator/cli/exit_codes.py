"""Exit codes. Scripts depend on them."""

from __future__ import annotations

import signal
from collections.abc import Iterable

from rotator.core.reasons import ATTENTION_STATES, FAILURE_STATES, TargetState

DONE = 0
"""Done, or nothing to do. A target on hold is not a failure."""

FAILURE = 1

USAGE = 2
"""Wrong command line or configuration."""

ATTENTION = 3
"""Something needs attention."""

AUDIT_FALLBACK_META_KEY = f"{__name__}.lines_to_save"
"""Set in click's `meta` if somebody has to save audit events from standard error."""

NO_READER = 128 + signal.SIGPIPE
"""Nobody reads our output any more. A shell reports the same for programs that SIGPIPE ends."""


def most_severe(*codes: int) -> int:
    """Return the code for several parts of one command."""
    return next((each for each in (FAILURE, USAGE, ATTENTION) if each in codes), DONE)


def from_states(
    states: Iterable[TargetState], *, key_rejected: bool = False, failed: bool = False
) -> int:
    """Return the code for the states of all targets.

    Args:
        key_rejected: OpenRouter refuses the management key. What fails because of that is not a
            failure of its own.
        failed: something else failed.
    """
    found = set(states)
    if failed or (found & FAILURE_STATES and not key_rejected):
        return FAILURE
    return ATTENTION if key_rejected or found & ATTENTION_STATES else DONE
