"""Looks up when rotator's own credentials expire, and builds the alerts about them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime

from rotator.core.keys.model import MANAGEMENT_KEYS_URL
from rotator.core.model.alerts import AlertSet
from rotator.core.model.credential_expiry import ExpiringCredential
from rotator.daemon.alerts import GLOBAL_SUBJECT_PREFIX
from rotator.engine.context import Context
from rotator.engine.storage.health_record import record_management_key
from rotator.errors import AuditUnavailableError, ConfigurationError, ServiceError
from rotator.wiring import Runtime


def collect_expiry_alerts(
    runtime: Runtime, context: Context, key_expires_at: datetime | None
) -> dict[str, AlertSet]:
    """Return an alert for each credential that expires soon. A failed lookup is silent.

    The subject includes the expiry, so that neither a failed lookup nor another process with another
    credential resolves the alert, which would then be sent again.

    Args:
        key_expires_at: when the management key expires, or None for never or unknown.
    """
    now = context.clock.now()
    alert_sets = {}
    for credential in _look_up_credentials(runtime, context, key_expires_at):
        if credential.needs_notification(now):
            expiry = f"{credential.expires_at.astimezone(UTC):%Y-%m-%d at %H:%M} UTC"
            text = (
                f"rotator's {credential.name} expires on {expiry}, and rotation then stops: "
                f"{credential.advice}"
            )
            subject = f"{GLOBAL_SUBJECT_PREFIX}{credential.name} {expiry}"
            alert_sets[subject] = AlertSet(now, {"expiring": text})
    return alert_sets


def _look_up_credentials(
    runtime: Runtime, context: Context, key_expires_at: datetime | None
) -> Iterator[ExpiringCredential]:
    if key_expires_at is not None:
        source = runtime.config.openrouter.management_key
        advice = f"create a new management key at {MANAGEMENT_KEYS_URL}, and store it in {source}"
        with suppress(ServiceError, AuditUnavailableError):
            in_use_since = record_management_key(context, key_expires_at)
            yield ExpiringCredential("management key", in_use_since, key_expires_at, advice)
    with suppress(ServiceError, ConfigurationError):
        if (login := runtime.backend.look_up_expiring_login(context.clock.now())) is not None:
            yield login
