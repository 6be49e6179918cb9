"""Plans from what was observed, and observes what the plan still asks for."""

from __future__ import annotations

from rotator.core.model.actions import NeedServedKeyProbe, Plan
from rotator.core.planner.plan import plan_target
from rotator.engine.context import Context
from rotator.engine.observation.observe import Observation, satisfy_needs
from rotator.errors import TransientError

_MAX_OBSERVATION_ROUNDS = 12
"""How often one plan may ask for more to be observed."""


def resolve_plan(context: Context, observation: Observation) -> Plan:
    """Plan, observing what the plan asks for, until it asks for no more.

    Raises:
        ServiceError: something could not be observed.
    """
    for _ in range(_MAX_OBSERVATION_ROUNDS):
        chosen = plan_target(observation.snapshot)
        if not chosen.needs:
            return chosen
        probes = any(isinstance(need, NeedServedKeyProbe) for need in chosen.needs)
        if probes and not observation.snapshot.serves_removed_key():
            context.fleet.dead_keys.mark_dead(observation.snapshot.target.name)
        satisfy_needs(context, observation, chosen.needs)
        if observation.snapshot.served_key_accepted:
            context.fleet.dead_keys.mark_alive(observation.snapshot.target.name)
    raise TransientError(
        "rotator", "plan", f"still asks for more after {_MAX_OBSERVATION_ROUNDS} observations"
    )
