"""The label of a target's state, and the color of each label that is a warning or a failure."""

from rotator.cli.output import FAILURE_COLOR, WARNING_COLOR, is_terminal
from rotator.core.planner.labels import OUTAGE_LABEL, SEVERITY_BY_LABEL, list_labels
from rotator.core.planner.status import TargetStatus
from rotator.core.reasons import Severity, TargetState

_SEVERITY_COLORS = {Severity.ERROR: FAILURE_COLOR, Severity.WARNING: WARNING_COLOR}
STATE_STYLES = {
    str(label): _SEVERITY_COLORS[severity]
    for label, severity in SEVERITY_BY_LABEL.items()
    if severity in _SEVERITY_COLORS
} | {f"{OUTAGE_LABEL}, {state}": FAILURE_COLOR for state in TargetState}


def list_shown_labels(status: TargetStatus) -> tuple[str, ...]:
    """Return the status page's labels on a terminal. Scripts get only the state."""
    return list_labels(status) if is_terminal() else (status.state,)


def format_state(status: TargetStatus) -> str:
    return ", ".join(list_shown_labels(status))
