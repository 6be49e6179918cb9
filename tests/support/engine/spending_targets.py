"""Targets with each kind of limit, and how much their applications try to spend."""

from copy import replace
from datetime import timedelta

from rotator.core.target import KeySettings, LimitReset
from tests.support.engine.harness import POLICY, target

LIMITS: dict[LimitReset | None, float] = {
    "daily": 20.0,
    "weekly": 90.0,
    "monthly": 300.0,
    None: 500.0,
}
PER_HOUR = 2.5
INEXACT_FOR = timedelta(minutes=20)
"""Limits may be inexact for 15 minutes after a reset, and for 5 after a crash during a change."""

TARGETS = tuple(
    target(
        f"{reset or 'life'}-{mood}",
        path=f"secret/{reset}/{mood}",
        key=KeySettings(limit=limit, limit_reset=reset),
        policy=replace(POLICY, every=timedelta(days=5)),
    )
    for reset, limit in LIMITS.items()
    for mood in ("busy", "calm")
)
WANTS = {target.name: PER_HOUR if "busy" in target.name else 0.1 for target in TARGETS}
