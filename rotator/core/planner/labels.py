"""The labels under which the status page and a terminal show a target."""

from __future__ import annotations

from rotator.core.planner.status import TargetStatus
from rotator.core.reasons import SEVERITY_BY_STATE, Severity, TargetState

OUTAGE_LABEL = "outage"
"""What a view shows, counts and filters like a state. A target in any state can have an outage."""

SEVERITY_BY_LABEL: dict[str, Severity] = {
    OUTAGE_LABEL: Severity.ERROR,
    **{state: SEVERITY_BY_STATE[state] for state in TargetState},
}


def list_labels(row: TargetStatus) -> tuple[str, ...]:
    """Return a target's labels. The first decides its color, and under which label it is counted."""
    if not row.outages:
        return (row.state,)
    return (OUTAGE_LABEL,) if row.state is TargetState.OK else (OUTAGE_LABEL, row.state)
