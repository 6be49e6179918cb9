"""The label of a target's state, and the color of each label that is a warning or a failure."""

from collections.abc import Iterable

from rotator.cli.output import FAILURE_COLOR, WARNING_COLOR, is_terminal
from rotator.core.monitoring.account_problems import AccountProblem, ProblemKind
from rotator.core.reasons import Severity, TargetState
from rotator.core.status.account_stops import mark_account_stops
from rotator.core.status.labels import OUTAGE_LABEL, REJECTED_LABEL, SEVERITY_BY_LABEL, list_labels
from rotator.core.status.target_status import TargetStatus

_SEVERITY_COLORS = {Severity.ERROR: FAILURE_COLOR, Severity.WARNING: WARNING_COLOR}
STATE_STYLES = {
    str(label): _SEVERITY_COLORS[severity]
    for label, severity in SEVERITY_BY_LABEL.items()
    if severity in _SEVERITY_COLORS
}
STATE_STYLES |= {
    f"{label}, {state}": STATE_STYLES[label]
    for label in (OUTAGE_LABEL, REJECTED_LABEL)
    for state in TargetState
}


def mark_exhausted_credits(
    status: TargetStatus, problems: Iterable[AccountProblem]
) -> TargetStatus:
    """Return the status for a terminal. Scripts find the credits among the account's problems."""
    if not is_terminal() or status.observed_at is None:
        return status
    stops = (problem for problem in problems if problem.kind is ProblemKind.CREDITS_EXHAUSTED)
    return mark_account_stops(status, stops, status.observed_at)


def list_shown_labels(status: TargetStatus) -> tuple[str, ...]:
    """Return the status page's labels on a terminal. Scripts get only the state."""
    return list_labels(status) if is_terminal() else (status.state,)


def format_state(status: TargetStatus) -> str:
    return ", ".join(list_shown_labels(status))
