"""The events that the status page lists."""

from copy import replace
from datetime import timedelta

from rotator.core.model.request import OperatorRequest
from rotator.web.audit_recorder import AuditRecorder
from tests.support.engine.harness import EngineHarness


def test_a_daemons_first_rotation_names_the_replaced_key():
    engine = EngineHarness()
    engine.run()
    old = engine.served_hash()
    engine.clock.advance(timedelta(hours=1))
    recorder = AuditRecorder(engine.context.audit, engine.clock)
    engine.process.context = replace(engine.context, audit=recorder)
    engine.run(request=OperatorRequest())
    (entry,) = recorder.build_history()
    assert entry.sentence == f"replaced on request: {old[:12]} -> {engine.served_hash()[:12]}"
