"""Suspend, end or resume a target of the engine harness."""

from copy import replace
from datetime import timedelta

from rotator.core.target import AccessState
from tests.support.engine.harness import POLICY, EngineHarness

ROTATED = POLICY.every + timedelta(minutes=30) if POLICY.every else timedelta()
"""The time after which there is a second key, and the first key is in its grace period."""


def set_access(harness: EngineHarness, access: AccessState) -> None:
    """Suspend, end or resume the first target."""
    harness.targets = (replace(harness.targets[0], access=access),)


def working_keys(harness: EngineHarness) -> set[str]:
    return {key_hash for key_hash in harness.account.keys if harness.account.accepts(key_hash)}
