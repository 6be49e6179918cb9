"""Stops a target between a plan and its execution, so that a test can change the state there."""

from functools import partial

from rotator.core.model.actions import UpdateLedger
from rotator.core.planner.plan import plan_target
from rotator.engine.actions.execute import execute_plan
from rotator.engine.observation.observe import observe, satisfy_needs


def plan_action(harness, kind):
    """Plan the first target's next action, and return a function that executes it.

    The action must be of type `kind`. Ledger updates that precede it are written immediately.
    """
    context = harness.context
    observation = observe(context, harness.targets[0])
    while (plan := plan_target(observation.snapshot)).needs:
        satisfy_needs(context, observation, plan.needs)
    execute = partial(execute_plan, context, observation, plan)
    if isinstance(plan.action, UpdateLedger):
        assert execute().error is None
        return plan_action(harness, kind)
    assert isinstance(plan.action, kind), plan
    return execute
