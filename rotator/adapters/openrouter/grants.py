"""For each grant, a request that needs it and changes nothing."""

from typing import Any

from rotator.core.keys.grants import Grant

_NO_KEY = "0" * 64
_NO_ID = "00000000-0000-0000-0000-000000000000"
_ONE_ROW = {"limit": "1"}

GRANT_PROBES: dict[Grant, tuple[str, str, dict[str, Any]]] = {
    Grant.KEYS_WRITE: ("PATCH", f"/keys/{_NO_KEY}", {"disabled": True}),
    # This read needs write access.
    Grant.GUARDRAILS_WRITE: (
        "GET",
        f"/guardrails/policies/assignments/api-keys/{_NO_KEY}",
        {"policy_type": "budget"},
    ),
    Grant.BYOK: ("GET", "/byok", _ONE_ROW),
    Grant.BYOK_WRITE: ("PATCH", f"/byok/{_NO_ID}", {"name": "none"}),
    Grant.DESTINATIONS: ("GET", "/observability/destinations", _ONE_ROW),
    Grant.DESTINATIONS_WRITE: ("PATCH", f"/observability/destinations/{_NO_ID}", {"name": "none"}),
    Grant.BILLING: ("GET", "/credits", {}),
    Grant.ACTIVITY: ("GET", "/activity", {"api_key_hash": _NO_KEY}),
    Grant.WORKSPACES: ("GET", "/workspaces", _ONE_ROW),
    Grant.BUDGETS: ("GET", "/workspaces/default/budgets", {}),
    Grant.MEMBERS: ("GET", "/organization/members", _ONE_ROW),
    Grant.ANALYTICS: ("GET", "/analytics/meta", {}),
}
"""The method, the path, and the query or body."""
