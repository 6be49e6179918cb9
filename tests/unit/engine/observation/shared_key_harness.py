"""An engine harness with one key in two secrets, of which some are configured as targets."""

from rotator.core.keys.model import NewKeySpec
from rotator.core.target import Target
from tests.support.engine.harness import PATH, EngineHarness, target
from tests.support.engine.invariants import FIELD

SEARCH = "secret/search"


def harness_with_shared_key(*names: str) -> tuple[EngineHarness, str]:
    """Return a harness with one console key in two secrets, and the named targets configured."""
    harness = EngineHarness(targets=tuple(_both()[name] for name in names or ("app", "search")))
    created = harness.account.make(NewKeySpec("one for all"))
    for path in (PATH, SEARCH):
        harness.vault.put(path, {"OTHER": "stays", FIELD: created.secret.reveal()})
    harness.exempt_keys.add(created.key.hash)
    harness.run(full=True)
    harness.account.use(created.key.hash)
    return harness, created.key.hash


def _both() -> dict[str, Target]:
    return {"app": target(), "search": target("search", path=SEARCH)}


def configure(harness: EngineHarness, *names: str) -> None:
    """Configure only the named targets, and restart the process with empty caches."""
    harness.targets = tuple(_both()[name] for name in names)
    harness.process.boot()
