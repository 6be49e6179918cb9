"""What `status` and `plan` say about the keys that no target manages."""

from __future__ import annotations

from dataclasses import replace

from rotator.config import Config
from rotator.core.formatting import format_limit, format_until_reset
from rotator.core.keys.model import find_invalid_reason, get_limit_period_end
from rotator.core.spending.key_rule import NO_RECORD, explain_disabled, is_at_limit, preview_steps
from rotator.engine.context import Context
from rotator.engine.key_rule.ownership import UnknownOwnersError, find_target_keys
from rotator.engine.observation.key_listing import list_other_workspaces
from rotator.engine.spend_monitor import is_unmanaged
from rotator.engine.storage.key_records import read_records
from rotator.errors import ServiceError
from rotator.services.status.report import StatusReport


def add_unmanaged_keys(
    context: Context, config: Config, report: StatusReport, *, preview: bool
) -> StatusReport:
    """Add the keys that a limit has stopped, or with `preview` the rule's pending changes."""
    rule = config.key_rule
    is_monitoring = config.openrouter.warn_unmanaged_keys and not (config.targets or config.groups)
    if report.listing is None or (rule is None and not is_monitoring):
        return report
    keys = list(report.listing.keys.values())
    try:
        keys += list_other_workspaces(context, {key.workspace_id for key in keys})
        keys = [key for key in keys if is_unmanaged(context, key)]
        records = read_records(context, (key.hash for key in keys if preview or key.disabled))
        if preview:
            steps = [
                step
                for key in keys
                for step in preview_steps(rule, key, records.get(key.hash, NO_RECORD), report.now)
            ]
            owned = find_target_keys(context) if steps else set()
            return replace(
                report, rule_steps=[step for step in steps if step.key.hash not in owned]
            )
    except (ServiceError, UnknownOwnersError) as error:
        return replace(report, unmanaged_error=f"Failed to check the unmanaged keys: {error}")
    stopped = []
    for key in keys:
        why = explain_disabled(key, records.get(key.hash, NO_RECORD), report.now)
        if key.limit and is_at_limit(key) and find_invalid_reason(key, report.now) is None:
            until = format_until_reset(get_limit_period_end(key.limit_reset, report.now))
            limit = format_limit(key.limit, key.limit_reset)
            why = f"has reached its limit of {limit}, so its paid requests are rejected {until}"
        if why:
            stopped.append((key, why))
    return replace(report, unmanaged_count=len(keys), stopped_keys=stopped)
