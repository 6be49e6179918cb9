"""The manual trigger that rotates every target: SIGUSR1, or ``run --once --force``."""

import logging
from contextlib import suppress

from rotator.core.formatting import format_target_count
from rotator.daemon.controller.target_registry import TargetRegistry
from rotator.engine.context import Context
from rotator.engine.storage.audit import audit_command
from rotator.errors import AuditUnavailableError

_log = logging.getLogger(__name__)


def request_rotation_of_all(
    context: Context, registry: TargetRegistry, by: str, *, trigger: str
) -> list[str]:
    """Request and audit one rotation of each target that has no pending request.

    Args:
        by: who asked, for the audit trail.
        trigger: the signal or the flag, for the log.

    Returns:
        The names of those targets, which the caller must reconcile.
    """
    names = registry.request_rotation_of_all()
    if not names:
        _log.info("every target is already waiting to be rotated (%s)", trigger)
        return names
    _log.warning("rotating %s (%s)", format_target_count(len(names)), trigger)
    # The failure is already logged, and no rotation starts while the audit trail is unwritable.
    with suppress(AuditUnavailableError):
        audit_command(context, "rotate", None, by, "--all")
    return names
