"""The audit trail: a hash chain of JSON lines, each containing the previous line's SHA-256."""

from rotator.adapters.audit.emergency import EmergencyAuditTrail
from rotator.adapters.audit.writer import FileAuditTrail, StreamAuditTrail

__all__ = ["EmergencyAuditTrail", "FileAuditTrail", "StreamAuditTrail"]
