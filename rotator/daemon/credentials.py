"""Looks up when rotator's own credentials expire."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime

from rotator.core.keys.model import MANAGEMENT_KEYS_URL
from rotator.core.model import checks
from rotator.core.model.credential_expiry import ExpiringCredential
from rotator.engine.context import Context
from rotator.engine.storage.health_record import record_management_key
from rotator.errors import AuditUnavailableError, ConfigurationError, ServiceError
from rotator.wiring import Runtime


def look_up_credentials(
    runtime: Runtime, context: Context, key_expires_at: datetime | None
) -> Iterator[ExpiringCredential]:
    """Yield the credentials that expire. A failed lookup is silent.

    The requests to the store serve only notifications, so none is made without a destination.

    Args:
        key_expires_at: when the management key expires, or None for never or unknown.
    """
    notifies = runtime.notifier is not None
    if key_expires_at is not None:
        source = runtime.config.openrouter.management_key
        advice = f"create a new management key at {MANAGEMENT_KEYS_URL}, and store it in {source}"
        with suppress(ServiceError, AuditUnavailableError):
            in_use_since = record_management_key(context, key_expires_at) if notifies else None
            yield ExpiringCredential(checks.MANAGEMENT_KEY, in_use_since, key_expires_at, advice)
    with suppress(ServiceError, ConfigurationError):
        if notifies and (login := runtime.backend.look_up_expiring_login(context.clock.now())):
            yield login
