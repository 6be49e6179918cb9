"""Customer groups, their plans and their spending, on the in-memory Vault."""

from copy import replace

from rotator.core.customers.group import CustomerPlan, Group
from rotator.core.keys.model import SpendCounters
from rotator.core.ledger.model import SpendingReading
from rotator.core.spending.usage import UsageSnapshot
from rotator.core.target import KeySettings, RotationPolicy, SafetyThreshold, Target
from rotator.engine.context import Context
from rotator.engine.customers.registry import CustomerRegistry
from rotator.engine.storage.usage_reports import CURRENT_REPORT_NAME, spend_document_name
from tests.support.engine.harness import EngineHarness
from tests.support.fakes.faults import Faults
from tests.support.fakes.vault import FakeLedgers, FakeSecrets, FakeVault

CUSTOMERS = {f"c{number}": {"plan": "pro"} for number in range(10)}


def group(name: str) -> Group:
    return Group(
        name=name,
        members=(f"secret/{name}",),
        secret=f"secret/{name}-keys/{{member}}",
        field="KEY",
        policy="standard",
        policies={"standard": RotationPolicy()},
        key=KeySettings(),
        max_limit=None,
        max_ended=SafetyThreshold(count=3),
    )


def vault_and_context() -> tuple[FakeVault, Context]:
    """Return a Vault, and a context whose calls bypass the harness's invariant checker."""
    harness = EngineHarness()
    faults = Faults(harness.clock.now, harness.clock.sleep)
    stores = FakeSecrets(harness.vault, faults), FakeLedgers(harness.vault, faults)
    return harness.vault, replace(harness.context, secrets=stores[0], ledgers=stores[1])


def by_name(groups: CustomerRegistry) -> dict[str, Target]:
    return {target.name: target for target in groups.targets()}


SHOP = replace(group("shop"), plans={"pro": CustomerPlan(limit=50.0, limit_reset="monthly")})


def limits(groups: CustomerRegistry) -> set[float | None]:
    return {target.key.limit for target in groups.targets()}


def record_spending(context: Context, amount: float) -> None:
    """Record `amount` as this month's spending of each customer of the shop."""
    reading = SpendingReading(
        context.clock.now(), SpendCounters(total=amount, monthly=amount), SpendCounters()
    )
    usage = UsageSnapshot(context.clock.now(), {f"shop/{name}": reading for name in CUSTOMERS})
    context.ledgers.write(spend_document_name(CURRENT_REPORT_NAME), usage.to_json(), 0)
