"""A simulated OpenRouter account: all endpoint groups over one shared state."""

from __future__ import annotations

import random
from collections.abc import Callable
from datetime import datetime

from sandbox.openrouter.allowlists import AllowlistEndpoints
from sandbox.openrouter.guardrails import GuardrailEndpoints
from sandbox.openrouter.keys import KeyEndpoints
from sandbox.openrouter.policies import PolicyEndpoints
from sandbox.openrouter.rate_limits import RateLimits
from sandbox.openrouter.spending import SpendingEndpoints
from sandbox.openrouter.workspaces import WorkspaceEndpoints


class OpenRouterAccount(
    KeyEndpoints,
    SpendingEndpoints,
    GuardrailEndpoints,
    PolicyEndpoints,
    AllowlistEndpoints,
    WorkspaceEndpoints,
    RateLimits,
):
    """An account with its keys. It may be used from any thread.

    The methods that take `authorization` are calls of the API, and raise ApiError. The others are
    what a person does in the console, or what only tests can see.

    Args:
        now: returns the current time.
        rng: makes keys and identifiers; if there is none, they are unpredictable.
    """

    def __init__(self, *, now: Callable[[], datetime], rng: random.Random | None = None) -> None:
        super().__init__(now=now, rng=rng)
        self.default_workspace = self.add_workspace("Default", "default")
