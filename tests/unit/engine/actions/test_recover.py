"""What the recovery of an interrupted rotation tells the operator."""

from datetime import timedelta

import pytest

from rotator.core.model.request import OperatorRequest
from tests.support.engine.harness import EngineHarness, target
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
