"""An engine harness whose two targets serve the same key, and changes of their access."""

from copy import replace
from datetime import timedelta

from rotator.core.target import AccessState, DeadlineAction
from tests.support.engine.harness import PATH, POLICY, EngineHarness, target
from tests.support.engine.invariants import FIELD

SEARCH = "secret/search"
HOUR = timedelta(hours=1)


def harness_with_shared_key() -> tuple[EngineHarness, str]:
    """Return a harness whose targets app and search serve the same key, and that key's hash."""
    policy = replace(POLICY, drain=replace(POLICY.drain, then=DeadlineAction.DISABLE))
    harness = EngineHarness(targets=(target(policy=policy),))
    harness.run(full=True)
    key = harness.served_hash() or ""
    harness.vault.put(SEARCH, {FIELD: served_value(harness)})
    harness.targets = (*harness.targets, target("search", path=SEARCH, policy=policy))
    harness.run(full=True)
    return harness, key


def served_value(harness: EngineHarness) -> str:
    return str((harness.vault.current(PATH) or {})[FIELD])


def set_access_and_resync(harness: EngineHarness, name: str, access: AccessState) -> None:
    """Set a target's access state, and run the daemon."""
    harness.targets = tuple(
        replace(target, access=access) if target.name == name else target
        for target in harness.targets
    )
    harness.run(full=True)
