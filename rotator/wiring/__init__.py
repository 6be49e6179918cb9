"""Connects everything: from a configuration to the ports that the engine needs."""

from __future__ import annotations

from rotator.compat import released_names
from rotator.wiring.credentials import own_secrets, secrets_at_use
from rotator.wiring.runtime import READ_ONLY, Services, connect, draw, settings_of

__all__ = [
    "READ_ONLY",
    "Services",
    "connect",
    "draw",
    "own_secrets",
    "secrets_at_use",
    "settings_of",
]

__getattr__ = released_names(__name__)
