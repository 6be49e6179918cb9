"""Alternates between the planner and the reads that it requests, until a plan is final."""

from __future__ import annotations

from rotator.core.model.actions import NeedServedKeyProbe, Plan
from rotator.core.planner.plan import plan_target
from rotator.engine.context import Context
from rotator.engine.observation.observe import Observation, satisfy_needs
from rotator.errors import TransientError

_MAX_OBSERVATION_ROUNDS = 12
"""How often the planner may request more reads for one plan."""


def resolve_plan(context: Context, observation: Observation) -> Plan:
    """Return a plan that needs no more reads, adding the requested ones to `observation`.

    If the planner has the served key probed, the fleet's record of invalid keys is updated too.

    Raises:
        ServiceError: a read failed, or the planner kept requesting more.
    """
    for _ in range(_MAX_OBSERVATION_ROUNDS):
        plan = plan_target(observation.snapshot)
        if not plan.needs:
            return plan
        needs_probe = any(isinstance(need, NeedServedKeyProbe) for need in plan.needs)
        if needs_probe and not observation.snapshot.serves_removed_key():
            # The planner probes a key that appears invalid. Count it before the probe, so that
            # concurrent workers see it when they check `max_dead`.
            context.fleet.dead_keys.mark_dead(observation.snapshot.target.name)
        satisfy_needs(context, observation, plan.needs)
        if observation.snapshot.served_key_accepted:
            context.fleet.dead_keys.mark_alive(observation.snapshot.target.name)
    raise TransientError(
        "rotator", "plan", f"no final plan after {_MAX_OBSERVATION_ROUNDS} observations"
    )
