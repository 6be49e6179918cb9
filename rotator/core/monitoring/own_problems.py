"""The kinds of rotator's own problems, as `ProblemKind` has those of the account."""

from enum import Enum


class OwnProblemKind(Enum):
    """A problem that `find_own_problems` derives. The value is its title."""

    STORE_UNAVAILABLE = "the store is unavailable"
    OPENROUTER_UNREACHABLE = "OpenRouter is unreachable"
    AUDIT_UNWRITABLE = "the audit trail cannot be written"
    CONFIG_NOT_IN_FORCE = "the last configuration reload failed"
    NOTIFICATIONS_UNDELIVERED = "notifications cannot be delivered"
