"""A simulated OpenRouter account and its HTTP API.

The behavior follows public reports from the live service, which comments cite, and otherwise
https://openrouter.ai/docs and the official Python SDK. Where those sources are silent, the
simulation chooses the behavior that is harder for a client, except for the assumptions that
`Deviations` lists. The account is personal by default, because that type accepts less.

To configure the account, set the attributes that `AccountState` documents.
"""

from rotator.sandbox.openrouter.account import OpenRouterAccount
from rotator.sandbox.openrouter.allowlists import ALLOWLIST_FIELDS
from rotator.sandbox.openrouter.app import openrouter_app
from rotator.sandbox.openrouter.deviations import Deviations
from rotator.sandbox.openrouter.errors import ApiError
from rotator.sandbox.openrouter.keys import PAGE_SIZE
from rotator.sandbox.openrouter.policies import POLICY_ASSIGNMENTS
from rotator.sandbox.openrouter.rate_limits import PREFIX
from rotator.sandbox.openrouter.records import Budget, Resource, key_hash

__all__ = [
    "ALLOWLIST_FIELDS",
    "PAGE_SIZE",
    "POLICY_ASSIGNMENTS",
    "PREFIX",
    "ApiError",
    "Budget",
    "Deviations",
    "OpenRouterAccount",
    "Resource",
    "key_hash",
    "openrouter_app",
]
