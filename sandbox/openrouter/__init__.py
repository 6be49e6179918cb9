"""A simulated OpenRouter account and its HTTP API.

The behavior follows https://openrouter.ai/docs and the official Python SDK. Where those sources are
silent, the simulation chooses the behavior that is harder for a client, except for the assumptions
that `Deviations` lists.

To configure the account, set the attributes that `AccountState` documents.
"""

from sandbox.openrouter.account import OpenRouterAccount
from sandbox.openrouter.allowlists import ALLOWLIST_FIELDS
from sandbox.openrouter.app import openrouter_app
from sandbox.openrouter.deviations import Deviations
from sandbox.openrouter.errors import ApiError
from sandbox.openrouter.keys import PAGE_SIZE
from sandbox.openrouter.policies import POLICY_ASSIGNMENTS, POLICY_PATHS
from sandbox.openrouter.rate_limits import PREFIX
from sandbox.openrouter.records import Budget, key_hash

__all__ = [
    "ALLOWLIST_FIELDS",
    "PAGE_SIZE",
    "POLICY_ASSIGNMENTS",
    "POLICY_PATHS",
    "PREFIX",
    "ApiError",
    "Budget",
    "Deviations",
    "OpenRouterAccount",
    "key_hash",
    "openrouter_app",
]
