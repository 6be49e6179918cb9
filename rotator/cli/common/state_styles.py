"""The color of each target state that is a warning or a failure."""

from __future__ import annotations

from rotator.cli.output import FAILURE_COLOR, WARNING_COLOR
from rotator.core.reasons import SEVERITY_BY_STATE, Severity

_SEVERITY_COLORS = {Severity.ERROR: FAILURE_COLOR, Severity.WARNING: WARNING_COLOR}
STATE_STYLES = {
    str(state): _SEVERITY_COLORS[severity]
    for state, severity in SEVERITY_BY_STATE.items()
    if severity in _SEVERITY_COLORS
}
