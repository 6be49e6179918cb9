"""What the recovery of an interrupted rotation tells the operator."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.model.request import OperatorRequest, RollbackSelection
from tests.support.engine.harness import FIELD, PATH, EngineHarness, target
from tests.support.fakes.faults import Kind, nth

HOUR = timedelta(hours=1)


@pytest.mark.parametrize(
    ("interrupted", "last_call", "recovering", "warnings"),
    [
        pytest.param(OperatorRequest(), "openrouter.create", None, 1, id="abandoned"),
        pytest.param(
            OperatorRequest(),
            "openrouter.create",
            OperatorRequest(deliver=True),
            1,
            id="by deliver",
        ),
        pytest.param(
            OperatorRequest(), "openrouter.create", OperatorRequest(adopt=True), 1, id="by adopt"
        ),
        pytest.param(
            OperatorRequest(),
            "openrouter.create",
            OperatorRequest(rollback=RollbackSelection()),
            1,
            id="by rollback",
        ),
        pytest.param(OperatorRequest(), "vault.write", None, 0, id="published"),
        pytest.param(OperatorRequest(), "openrouter.create", OperatorRequest(), 0, id="repeated"),
        pytest.param(None, "openrouter.create", None, 0, id="scheduled"),
    ],
)
def test_recovery_warns_only_if_it_drops_a_requested_rotation(
    caplog, interrupted, last_call, recovering, warnings
):
    engine = EngineHarness()
    engine.run()
    old = engine.served_hash()
    engine.clock.advance(HOUR if interrupted else 13 * HOUR)
    engine.faults.choose = nth(last_call, 1, Kind.DIE_AFTER)
    engine.run(request=interrupted)
    assert engine.faults.hit
    engine.clock.advance(HOUR)
    engine.run(request=recovering)
    engine.clock.advance(HOUR)
    engine.run()
    assert caplog.text.count(f"`rotator rotate {target().name}`") == warnings
    assert (engine.served_hash() == old) is bool(warnings)


def test_recovery_advises_no_rotation_of_a_removed_target(caplog):
    engine = EngineHarness()
    engine.run()
    engine.faults.choose = nth("openrouter.create", 1, Kind.DIE_AFTER)
    engine.run(request=OperatorRequest())
    assert engine.faults.hit
    engine.clock.advance(HOUR)
    engine.targets = (replace(target(), is_configured=False),)
    assert engine.run().ledger.claim is None
    assert "rotator rotate" not in caplog.text


def test_the_advice_repeats_the_permission_to_overwrite_a_foreign_value(caplog):
    engine = EngineHarness()
    engine.run()
    engine.vault.put(PATH, {FIELD: "changeme", "OTHER": "stays"})
    engine.exempt_keys.add(engine.served_hash())
    engine.faults.choose = nth("openrouter.create", 1, Kind.DIE_AFTER)
    engine.run(request=OperatorRequest(overwrite_foreign=True))
    assert engine.faults.hit
    engine.clock.advance(HOUR)
    engine.run()
    assert f"request, run `rotator rotate {target().name} --overwrite-foreign`" in caplog.text
