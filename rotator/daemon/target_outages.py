"""Builds the alerts of the outages that neither a finding's alert nor a limit's alert reports."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import assert_never

from rotator.core.formatting import short_hash
from rotator.core.model.alerts import (
    Alert,
    AlertSet,
    AlertSeverity,
    format_headline,
    name_outage_subject,
)
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.outages import OutageKind, TargetOutage
from rotator.core.rules.delivery_retries import (
    describe_failure_after_revocation,
)
from rotator.core.spending.limit_alerts import find_unresolved_stop


def collect_target_outages(
    snapshot: Snapshot | None, outages: Iterable[TargetOutage], observed_at: datetime
) -> dict[str, AlertSet]:
    """Return the alerts by subject, or no subject if the target's ledger was not read."""
    if snapshot is None or snapshot.observed_ledger.ledger is None:
        return {}
    if snapshot.target.is_customer and not snapshot.has_delivery_steps:
        return {}  # saves work at each poll, because there can be thousands
    alerts = [alert for outage in outages if (alert := _build_outage_alert(snapshot, outage))]
    if snapshot.target.is_customer and (text := describe_failure_after_revocation(snapshot)):
        alerts.append(_build_customer_delivery_alert(snapshot, text))
    # Only a successful delivery resolves its alert, because not every reconcile sees the old key.
    unresolved = filter(None, (find_unresolved_stop(snapshot), _name_pending_delivery(snapshot)))
    alert_set = AlertSet(observed_at, tuple(alerts), unchecked=tuple(unresolved))
    return {name_outage_subject(snapshot.target.name): alert_set}


def _name_pending_delivery(snapshot: Snapshot) -> str:
    served = snapshot.served
    if served is None or not snapshot.ledger.is_delivery_pending:
        return ""
    return f"delivery {short_hash(served.hash)}"


def _build_outage_alert(snapshot: Snapshot, outage: TargetOutage) -> Alert | None:
    target_name = snapshot.target.name
    subject = name_outage_subject(target_name)
    match outage.kind:
        case OutageKind.NO_USABLE_KEY | OutageKind.LIMIT_SPENT:
            return None
        case OutageKind.LIMIT_ALMOST_SPENT:
            name = find_unresolved_stop(snapshot) or ""
        case OutageKind.DELIVERY_FAILED:
            name = _name_pending_delivery(snapshot)
        case _:
            assert_never(outage.kind)
    return Alert(
        subject,
        name,
        f"{target_name}: {outage.text}",
        AlertSeverity.OUTAGE,
        format_headline(target_name, outage.kind.value),
    )


def _build_customer_delivery_alert(snapshot: Snapshot, text: str) -> Alert:
    """Return the warning about what would be an outage for an application."""
    target_name = snapshot.target.name
    return Alert(
        name_outage_subject(target_name),
        _name_pending_delivery(snapshot),
        f"{target_name}: {text}",
        AlertSeverity.FAULT,
        format_headline(target_name, OutageKind.DELIVERY_FAILED.value),
    )
