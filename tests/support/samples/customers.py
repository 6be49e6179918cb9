"""A customer group, sample customer lists, and their synchronization."""

from datetime import timedelta
from typing import Any

from rotator.core.customers.group import Group
from rotator.core.customers.roster import Roster, SyncResult
from rotator.core.customers.sync import sync_roster
from rotator.core.target import KeySettings, RotationPolicy, SafetyThreshold, Target
from tests.support.samples.builders import HOUR, NOW

FAST = RotationPolicy(every=timedelta(days=1))
GROUP = Group(
    name="customers",
    members=("secret/customers",),
    secret="secret/keys/{member}/openrouter",
    field="KEY",
    policy="standard",
    policies={"standard": RotationPolicy(), "fast": FAST},
    key=KeySettings(limit=20.0, limit_reset="monthly"),
    max_limit=500.0,
    max_ended=SafetyThreshold(count=3),
)
MANY = {f"c{number}": {"state": "active"} for number in range(20)}


FACTS = {
    "email": "beta@example.com",
    "stripe_id": "cus_1",
    "company": "Beta",
    "lang": "de",
    "date": "2026-12-01",
    "seats": 5,
    "status": "active",
    "stripe_plan": "price_1",
    "billing_state": "CA",
    "limit_mail_sent": "2026-12-01",
    "address": {"city": "Bonn"},
    "": None,
}


def sync_in_order(*steps: dict[str, Any], group: Group = GROUP) -> SyncResult:
    """Sync the given customer lists in order, an hour apart, and return the last result."""
    result = SyncResult(Roster())
    for number, step in enumerate(steps):
        result = sync_roster(group, result.roster, step, NOW + number * HOUR)
    return result


def targets(result: SyncResult, group: Group = GROUP) -> dict[str, Target]:
    return {target.name: target for target in group.build_targets(result.roster)}
