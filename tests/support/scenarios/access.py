"""Custom management keys for the sandbox's `account.access`."""

from __future__ import annotations

from rotator.sandbox.openrouter import Resource


def custom(*, without=(), read_only=()):
    """Return the grants of a Custom key that may do everything else. Name resources as the console does."""
    grants = dict.fromkeys(Resource, "Read & Write")
    grants |= dict.fromkeys(map(Resource, read_only), "Read Only")
    return {name: grant for name, grant in grants.items() if name not in map(Resource, without)}
