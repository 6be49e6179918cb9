"""The advice for targets that `max_dead` blocks: one command, instead of one for each target."""

import shlex
from collections.abc import Iterable
from copy import replace

from rotator.core.reasons import Reason, TargetState
from rotator.core.status.target_status import TargetStatus

_MAX_NOTIFIED_COMMAND_LENGTH = 700
"""Some destinations split a message after about 1,000 characters, which would cut the command."""


def is_blocked_by_max_dead(status: TargetStatus) -> bool:
    return Reason.TOO_MANY_DEAD in status.problem_reasons


def advise_mass_replacement(names: Iterable[str], *, is_notification: bool = False) -> str:
    """Return how to replace the invalid keys of all these targets."""
    command = f"`rotator rotate {shlex.join(sorted(names))}`"
    if is_notification and len(command) > _MAX_NOTIFIED_COMMAND_LENGTH:
        command = "the command that `rotator status --all` prints"
    return f"Check the OpenRouter account. To replace the invalid keys, run {command}."


def with_shared_advice(status: TargetStatus, advice: str = "") -> TargetStatus:
    """Replace a blocked target's own advice, so that all such targets share their lines of output."""
    if not is_blocked_by_max_dead(status):
        return status
    details = {
        finding.reason: "" for finding in status.findings if finding.state is TargetState.REFUSED
    }
    details[Reason.TOO_MANY_DEAD] = f"Their requests are rejected. {advice}".strip()
    findings = (
        replace(finding, detail=details.get(finding.reason, finding.detail))
        for finding in status.findings
    )
    return replace(status, findings=tuple(findings))
