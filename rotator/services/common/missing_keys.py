"""Tests served keys that the management key cannot see, and waits until deleted ones fail that test."""

import math
from collections.abc import Mapping

from rotator.core.formatting import format_names
from rotator.core.keys.model import ASSUMED_PROPAGATION_SECONDS
from rotator.engine.context import Context
from rotator.engine.observation.secret_fields import extract_key
from rotator.errors import ServiceError
from rotator.services.common.connection import Caller

_RETEST_SECONDS = 2.0


def is_served_and_accepted(context: Context, name: str, key_hash: str) -> bool | None:
    """Return whether a target's field has this key, and ``GET /key`` accepts it.

    The result is None if a request has failed.
    """
    target = context.fleet.index.find_target(name)
    if target is None:
        return False
    try:
        key = extract_key(context.secrets.read(target.secret.path).fields, target.secret)
        # Any other value may not be an OpenRouter key, so it must not be sent.
        if key is None or key.sha256() != key_hash:
            return False
        return context.issuer.whoami(key) is not None
    except ServiceError:
        return None


def await_rejection(
    context: Context, caller: Caller, keys: Mapping[str, str], max_seconds: float = math.inf
) -> None:
    """Wait once for all missing keys, until each is rejected or replaced, or the time is up.

    The caller then repeats its request, so that only the planner decides whether a key is created.

    Args:
        keys: by target name, the hash of the served key.
    """
    clock = context.clock
    seconds = min(ASSUMED_PROPAGATION_SECONDS, max_seconds)
    if seconds <= 0:
        return
    deadline = clock.monotonic() + seconds
    caller.warn(
        f"{format_names(sorted(keys))}: waiting up to {math.ceil(seconds)} s to find out whether the key was "
        "recently deleted, or belongs to another account or workspace"
    )
    with context.show_wait("waiting for OpenRouter to confirm the deletion"):
        for name, key_hash in keys.items():
            while (
                clock.monotonic() < deadline
                and not caller.should_stop()
                and is_served_and_accepted(context, name, key_hash) is not False
            ):
                clock.sleep(max(0.0, min(_RETEST_SECONDS, deadline - clock.monotonic())))
