"""The fault table for faults that last: one kind of call always fails, and other work continues.

`test_stuck_old_key.py` has the calls that fail for only one key.
"""

from contextlib import suppress

import pytest

from rotator.core.target import AccessState
from rotator.engine.operations.emergency import stop_leak
from rotator.engine.operations.retire import retire_keys
from rotator.errors import AuditUnavailableError, ServiceError
from tests.support.engine.access import set_access
from tests.support.engine.baseline import baseline_calls
from tests.support.engine.harness import CLAIM_TIMEOUT, target
from tests.support.fakes.faults import Kind
from tests.unit.engine.resilience.lasting import HOUR, LastingHarness

pytestmark = pytest.mark.slow

ALL = "rotate disable delete retire leak suspend"

# A due rotation comes first, so one that keeps failing also stops routine disables and deletes.
# "leak" is a replacement and a disable, without the fallback of `rotator leaked`.
WORK_DESPITE_503 = {
    "no call": ALL,
    "audit.append": "",
    "openrouter.activity": ALL,
    "openrouter.create": "retire suspend",
    "openrouter.delete": "rotate disable retire leak suspend",
    "openrouter.disable": "rotate delete",
    "openrouter.get": "suspend",
    "openrouter.guardrails": "retire leak suspend",
    "openrouter.list": ALL,
    "openrouter.log_destinations": "retire leak suspend",
    "openrouter.policies": "retire leak suspend",
    "openrouter.provider_keys": "retire leak suspend",
    "openrouter.whoami": "retire suspend",
    "openrouter.workspaces": ALL,
    "vault.list_ledgers": "rotate suspend",
    "vault.metadata": "",
    "vault.read": "",
    "vault.read_ledger": "",
    "vault.write": "",
    "vault.write_ledger": "",
}

# Only the calls for which a denial makes a difference, and a firewall that blocks deletes.
WORK_DESPITE_403 = {
    "openrouter.delete": "rotate disable retire leak suspend",
    "openrouter.guardrails": "retire leak suspend",
    "openrouter.log_destinations": ALL,
    "openrouter.policies": "retire leak suspend",
    "openrouter.provider_keys": ALL,
    "vault.list_ledgers": ALL,
    "vault.read": "suspend",
    "vault.write": "retire suspend",
}

TABLES = {Kind.ERROR: WORK_DESPITE_503, Kind.FORBIDDEN: WORK_DESPITE_403}


def find_continuing_work(harness: LastingHarness, call: str, kind: Kind) -> set[str]:
    """Let a call fail from now on, give the target each kind of work, and return what gets done."""
    (quarantined,) = harness.add_old_keys(1)
    harness.run_schedule(2 * HOUR, every=2 * HOUR)
    idle, used = harness.add_old_keys(2)
    first = harness.served_hash()
    harness.fail(call, kind=kind)
    harness.clock.advance(10 * HOUR)  # All work is due at the first run.
    for _ in range(10):
        harness.clock.advance(3 * HOUR)
        harness.account.use(used, 0.01)
        harness.run_once()
    results = {
        "rotate": harness.served_hash() != first,
        "disable": not harness.account.accepts(idle),
        "delete": quarantined not in harness.account.keys,
    }
    assert harness.account.accepts(used)

    for name, command, key in (
        ("retire", retire_keys, used),
        ("leak", stop_leak, harness.served_hash()),
    ):
        harness.exempt_keys.add(key)
        harness.clock.advance(CLAIM_TIMEOUT * 2)
        with suppress(ServiceError, AuditUnavailableError):
            harness.command(command, key)
        results[name] = not harness.account.accepts(key)
    set_access(harness, AccessState.SUSPENDED)
    harness.run_schedule(HOUR, every=HOUR)
    results["suspend"] = not harness.account.accepts(harness.served_hash())
    return {name for name, is_done in results.items() if is_done}


def test_the_table_has_every_kind_of_call():
    assert set(baseline_calls()) <= WORK_DESPITE_503.keys()


@pytest.mark.parametrize(
    ("call", "kind"), [(call, kind) for kind, table in TABLES.items() for call in table]
)
def test_a_lasting_fault_stops_only_the_listed_work_until_it_ends(call, kind):
    harness = LastingHarness(targets=(target(),))
    assert find_continuing_work(harness, call, kind) == set(TABLES[kind][call].split())
    harness.failing.clear()
    set_access(harness, AccessState.ACTIVE)
    harness.run_schedule(HOUR, every=HOUR)
    harness.account.use(harness.served_hash())  # The old key that was in use waits for this.
    harness.converge()
