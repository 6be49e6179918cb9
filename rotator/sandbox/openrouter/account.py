"""A simulated OpenRouter account: all endpoint groups over one shared state."""

import random
from collections.abc import Callable
from datetime import datetime

from rotator.sandbox.openrouter.access import AccessControl
from rotator.sandbox.openrouter.activity import ActivityEndpoints
from rotator.sandbox.openrouter.allowlists import AllowlistEndpoints
from rotator.sandbox.openrouter.guardrails import GuardrailEndpoints
from rotator.sandbox.openrouter.keys import KeyEndpoints
from rotator.sandbox.openrouter.policies import PolicyEndpoints
from rotator.sandbox.openrouter.rate_limits import RateLimits
from rotator.sandbox.openrouter.spending import SpendingEndpoints
from rotator.sandbox.openrouter.workspaces import WorkspaceEndpoints


class OpenRouterAccount(
    AccessControl,
    KeyEndpoints,
    SpendingEndpoints,
    ActivityEndpoints,
    GuardrailEndpoints,
    PolicyEndpoints,
    AllowlistEndpoints,
    WorkspaceEndpoints,
    RateLimits,
):
    """A thread-safe simulated account with its keys.

    A method that takes `authorization` implements an API endpoint and raises `ApiError`. The other
    methods simulate an operator in the OpenRouter console, or let tests inspect the state.

    Args:
        now: returns the current time.
        rng: generates keys and identifiers. Without it, they are cryptographically random.
    """

    def __init__(self, *, now: Callable[[], datetime], rng: random.Random | None = None) -> None:
        super().__init__(now=now, rng=rng)
        self.default_workspace = self.add_workspace("Default", "default")
