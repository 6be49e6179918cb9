"""The deadline of a retiring key, and the status that another process sees."""

from datetime import timedelta

from rotator.engine.observation.observe import observe
from rotator.engine.observation.resolve_plan import resolve_plan
from rotator.engine.reconcile import ReconcileReport
from tests.support.engine.harness import POLICY

MINUTE = timedelta(minutes=1)

DEADLINE = POLICY.grace + POLICY.drain.deadline


def status(harness):
    """Return the view of a process that reads no secret values."""
    context, watched = harness.start_process("status").context, harness.targets[0]
    observation = observe(context, watched, may_read_values=False)
    plan = resolve_plan(context, observation)
    return ReconcileReport(
        target=watched, finished_at=harness.clock.now(), plan=plan, snapshot=observation.snapshot
    ).status
