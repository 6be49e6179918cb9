"""Decides when to warn that one of rotator's own credentials will expire."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta

EXPIRY_WARNING_PERIOD = timedelta(days=14)
"""How long before one of rotator's own credentials expires the warnings start."""

SHORT_TOKEN_LIFETIME = timedelta(days=7)
"""A Vault token that lives no longer gets no warning: a program such as Vault Agent replaces it."""


@dataclass(frozen=True, slots=True)
class ExpiringCredential:
    """A credential without which rotator stops working.

    Attributes:
        name: what messages call the credential.
        created_at: the start of its lifetime, or None if that is unknown.
        advice: how to replace the credential.
    """

    name: str
    created_at: datetime | None
    expires_at: datetime
    advice: str

    def needs_notification(self, now: datetime) -> bool:
        """Return whether both the last 14 days and the last quarter of the lifetime have begun.

        The quarter spares a short-lived credential that is replaced in time.
        """
        period = EXPIRY_WARNING_PERIOD
        if self.created_at is not None:
            period = min(period, (self.expires_at - self.created_at) / 4)
        return self.expires_at - now <= period
