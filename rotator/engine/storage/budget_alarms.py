"""Stores which workspaces' budgets are spent, because the keys that show it may be deleted."""

from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any

from rotator.core.scheduling.timestamps import parse_timestamp
from rotator.core.spending.workspace_budgets import Alarms, BudgetAlarm
from rotator.engine.context import Context, log
from rotator.engine.storage.documents import StoredDocument
from rotator.engine.storage.usage_reports import spend_document_name
from rotator.errors import AuditUnavailableError, ServiceError
from rotator.structs import asdict


def _decode_alarm(entry: Mapping[str, Any]) -> BudgetAlarm:
    baseline = entry["baseline"]
    if baseline is not None:
        baseline = {prefix: float(total) for prefix, total in baseline.items()}
    since = parse_timestamp(entry["since"])
    return BudgetAlarm(since, bool(entry["is_outage"]), baseline, bool(entry["is_false"]))


def _decode(document: Mapping[str, Any] | None) -> Mapping[str, Alarms]:
    """Parse the alarms by workspace. A missing or damaged document has none."""
    try:
        return {
            workspace: {name: _decode_alarm(entry) for name, entry in entries.items()}
            for workspace, entries in (document or {})["workspaces"].items()
        }
    except ValueError, TypeError, KeyError, AttributeError:
        return {}


def _encode(by_workspace: Mapping[str, Alarms]) -> dict[str, Any]:
    workspaces = {
        workspace: {
            name: asdict(alarm) | {"since": alarm.since.isoformat()}
            for name, alarm in alarms.items()
        }
        for workspace, alarms in by_workspace.items()
        if alarms
    }
    return {"workspaces": workspaces}


_DOCUMENT = StoredDocument(spend_document_name("budgets"), "spending", _decode, _encode)


def read_alarms(context: Context, workspace: str) -> Alarms:
    """Return a workspace's alarms. Raises `ServiceError` if the read fails."""
    return _DOCUMENT.read(context.ledgers).get(workspace, {})


def update_alarms(context: Context, workspace: str, advance: Callable[[Alarms], Alarms]) -> None:
    """Store a workspace's alarms after `advance`. A failure must not withhold the notification."""

    def change(stored: Mapping[str, Alarms], _: datetime) -> Mapping[str, Alarms] | None:
        before = stored.get(workspace, {})
        after = advance(before)
        return None if after == before else {**stored, workspace: after}

    try:
        _DOCUMENT.update(context, change)
    except (ServiceError, AuditUnavailableError) as error:
        log.warning("failed to record whether a workspace's budget is spent, will retry: %s", error)
