"""Finishes the deliveries of a leak response, and adds them to its results."""

from collections.abc import Sequence
from copy import replace

from rotator.core.model.outcome import Outcome
from rotator.services.common.emergency_deliveries import EmergencyDeliveries
from rotator.services.leak_response.results import CandidateResult, KeyResult


def deliver_new_keys(
    pool: EmergencyDeliveries, results: Sequence[CandidateResult]
) -> tuple[list[CandidateResult], tuple[Outcome, ...]]:
    """Deliver the served key of each affected target, or wait for a delivery that has begun.

    Returns:
        The results, in which a key has the failures of its targets' deliveries, and one outcome for
        each target. An outcome's detail is only about the delivery.
    """
    affected = {
        outcome.name: replace(outcome, detail="", elsewhere=())
        for result in results
        if isinstance(result, KeyResult)
        for outcome in result.stop.affected
    }
    deliveries = pool.finish(affected.values())
    return [_add_deliveries(result, deliveries) for result in results], deliveries


def _add_deliveries(result: CandidateResult, deliveries: Sequence[Outcome]) -> CandidateResult:
    """Return a key's result with the problems and warnings of its targets' deliveries."""
    if not isinstance(result, KeyResult):
        return result
    stop = result.stop
    names = {outcome.name for outcome in stop.affected}
    own = [outcome for outcome in deliveries if outcome.name in names]
    details = [stop.detail]
    for outcome in own:
        details += [outcome.detail, *(outcome.delivery.warnings if outcome.delivery else ())]
    stop = replace(
        stop,
        detail=" ".join(filter(None, details)),
        needs_attention=stop.needs_attention or any(outcome.has_failed_delivery for outcome in own),
    )
    return replace(result, stop=stop)
