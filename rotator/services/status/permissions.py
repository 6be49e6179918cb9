"""Finds the missing permissions of the management key that matter to a configuration."""

from collections.abc import Collection

from rotator.config import Config
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.observation.permissions import (
    describe_stopped_rotations,
    find_missing_permissions,
)


def list_guardrail_dependents(config: Config) -> list[str]:
    """Return the targets and groups whose routine rotations need the permission for guardrails."""
    return [
        *(target.name for target in config.targets if not target.key.declares_no_guardrail),
        *(f"{group.name}/*" for group in config.groups if not group.key.declares_no_guardrail),
    ]


def describe_missing_permissions(
    context: Context, config: Config, named: Collection[Target]
) -> str | None:
    """Return the note about missing permissions for the `named` targets, or else for all."""
    if named:
        needs_guardrails = not all(target.key.declares_no_guardrail for target in named)
    else:
        needs_guardrails = bool(list_guardrail_dependents(config))
    missing = find_missing_permissions(context, needs_guardrails=needs_guardrails)
    blocking = [describe_stopped_rotations(missing.blocking)] if missing.blocking else []
    return ". ".join(map(str, (*blocking, *missing.warnings))) or None
