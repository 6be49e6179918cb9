"""The audit trail: one JSON object per line, each naming the line before it by its SHA-256."""

from __future__ import annotations

from rotator.adapters.audit.emergency import EmergencyAuditTrail
from rotator.adapters.audit.writer import FileAuditTrail, StreamAuditTrail

__all__ = ["EmergencyAuditTrail", "FileAuditTrail", "StreamAuditTrail"]
