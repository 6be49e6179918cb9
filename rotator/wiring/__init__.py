"""Composition root: builds the adapters that the engine needs from a configuration."""

from __future__ import annotations

from rotator.compat import ALIASES, released_names
from rotator.wiring.credentials import credential_sources, on_demand_secret_sources
from rotator.wiring.mode import READ_ONLY_COMMANDS
from rotator.wiring.runtime import (
    Runtime,
    build_planner_settings,
    create_runtime,
    new_id,
)

__all__ = [
    "READ_ONLY_COMMANDS",
    "Runtime",
    "build_planner_settings",
    "create_runtime",
    "credential_sources",
    "new_id",
    "on_demand_secret_sources",
]

__getattr__ = released_names(__name__)
__all__ += ALIASES[__name__]  # noqa: PLE0605 - a star import gives the aliases too
