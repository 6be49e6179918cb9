"""Plans from what was observed, and observes what the plan still asks for."""

from __future__ import annotations

from rotator.core.model.actions import NeedProbe, Plan
from rotator.core.planner.plan import plan
from rotator.engine.context import Context
from rotator.engine.observation.observe import Observation, satisfy
from rotator.errors import Transient

_LOOKS = 12
"""How often one plan may ask for more to be observed."""


def settled_plan(context: Context, observation: Observation) -> Plan:
    """Plan, observing what the plan asks for, until it asks for no more.

    Raises:
        ServiceError: something could not be observed.
    """
    for _ in range(_LOOKS):
        chosen = plan(observation.snapshot)
        if not chosen.needs:
            return chosen
        probes = any(isinstance(need, NeedProbe) for need in chosen.needs)
        if probes and not observation.snapshot.serves_removed_key():
            context.fleet.dead_keys.mark_dead(observation.snapshot.target.name)
        satisfy(context, observation, chosen.needs)
        if observation.snapshot.served_works:
            context.fleet.dead_keys.mark_alive(observation.snapshot.target.name)
    raise Transient("rotator", "plan", f"still asks for more after {_LOOKS} observations")
