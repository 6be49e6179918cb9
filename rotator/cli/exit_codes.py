"""Exit codes of all commands. Scripts depend on them, so they never change."""

import signal
from collections.abc import Iterable

from rotator.core.reasons import ATTENTION_STATES, FAILURE_STATES, TargetState

DONE = 0
"""The command succeeded or had nothing to do. A target on hold is not a failure."""

FAILURE = 1

USAGE = 2
"""The command line or the configuration is invalid."""

ATTENTION = 3
"""An operator must act, for example because the management key is rejected."""

AUDIT_FALLBACK_META_KEY = f"{__name__}.lines_to_save"
"""Set in click's `meta` if audit events went to standard error, and the operator must save them."""

NO_READER = 128 + signal.SIGPIPE
"""Standard output is a broken pipe. A shell reports the same code after a SIGPIPE."""


def most_severe(*codes: int) -> int:
    """Return the first of `FAILURE`, `USAGE` and `ATTENTION` that is in `codes`, or else `DONE`."""
    return next((code for code in (FAILURE, USAGE, ATTENTION) if code in codes), DONE)


def from_states(
    states: Iterable[TargetState], *, key_rejected: bool = False, failed: bool = False
) -> int:
    """Return the exit code that summarizes the states of several targets.

    Args:
        key_rejected: OpenRouter rejects the management key. Failing targets are then a consequence
            of the rejection, so the result is `ATTENTION` instead of `FAILURE`.
        failed: the command failed for a reason that the states do not show.
    """
    distinct_states = set(states)
    if failed or (distinct_states & FAILURE_STATES and not key_rejected):
        return FAILURE
    return ATTENTION if key_rejected or distinct_states & ATTENTION_STATES else DONE
