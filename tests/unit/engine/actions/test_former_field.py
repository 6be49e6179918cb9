"""The drain deadline of a key that has just left a field which is no longer configured."""

from copy import replace
from datetime import timedelta

from rotator.core.model.request import OperatorRequest
from rotator.core.target import DeadlineAction
from tests.support.engine.harness import PATH, POLICY, EngineHarness, target
from tests.support.engine.invariants import FIELD

HOUR = timedelta(hours=1)


def test_the_deadline_counts_from_the_fields_change_if_only_spending_shows_the_use() -> None:
    drain = replace(POLICY.drain, then=DeadlineAction.DISABLE)
    app = target(policy=replace(POLICY, every=48 * HOUR, drain=drain))
    harness = EngineHarness(targets=(app,))
    harness.run()
    shared = harness.served_hash()
    harness.vault.put("secret/other", {FIELD: harness.vault.current(PATH)[FIELD]})
    harness.targets = (app, target("other", path="secret/other"))
    harness.run(full=True)
    harness.targets = (app,)
    harness.run(full=True)
    harness.run(request=OperatorRequest())

    def spend_for(hours: int) -> None:
        for _ in range(hours * 12):
            if harness.account.accepts(shared):
                usage = harness.account.keys[shared].usage or 0.0
                harness.account.change(shared, usage=usage + 0.01)
            harness.clock.advance(HOUR / 12)
            harness.run()

    spend_for(6)
    harness.vault.put("secret/other", {FIELD: "replaced by hand"})
    spend_for(4)
    assert harness.account.accepts(shared)
    spend_for(2)
    assert not harness.account.accepts(shared)
