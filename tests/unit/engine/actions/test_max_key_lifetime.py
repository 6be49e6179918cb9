"""Rotation of expiring keys over months, in an account that enforces a maximum key lifetime."""

from datetime import timedelta

import pytest

from rotator.core.keys.model import NewKeySpec
from rotator.core.target import KeySettings, RotationPolicy
from tests.support.engine.harness import PATH, EngineHarness, target
from tests.support.engine.invariants import FIELD

DAY = timedelta(days=1)


@pytest.mark.slow
@pytest.mark.parametrize(("days", "most"), [(90, 5), (10, 26), (1, 26)])
def test_an_application_has_a_working_key_for_months_with_few_rotations(
    days: int, most: int
) -> None:
    harness, lifetime = (
        EngineHarness((target(policy=RotationPolicy(), key=KeySettings()),)),
        days * DAY,
    )
    harness.account.max_lifetime = lifetime
    created = harness.account.make(NewKeySpec("by hand", expires_at=harness.clock.now() + lifetime))
    harness.vault.put(PATH, {"OTHER": "stays", FIELD: created.secret.reveal()})
    for _ in range(min(240, 24 * days)):
        harness.run(full=True)
        assert harness.account.accepts(harness.served_hash() or "")
        harness.clock.advance(DAY / 2)
    assert harness.account.minted <= most
