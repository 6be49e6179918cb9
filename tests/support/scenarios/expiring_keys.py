"""Serve a key that expires, and check what rotator reports about it."""

from collections.abc import Callable
from datetime import datetime, timedelta

from tests.support.stand import Stand

DAY = timedelta(days=1)

AdvanceClock = Callable[[timedelta], None]


def serve_expiring_key(stand: Stand, lifetime: timedelta) -> datetime:
    """Serve a manually created key that expires after `lifetime`, and return its expiry time."""
    ends = (stand.times() + lifetime).replace(microsecond=0)
    body = {"name": "by hand", "expires_at": f"{ends:%Y-%m-%dT%H:%M:%SZ}"}
    stand.put(
        stand.sandbox.account.create_key(f"Bearer {stand.sandbox.management_key}", body)["key"]
    )
    return ends


def works(stand: Stand) -> bool:
    return stand.sandbox.account.works(stand.served())


def served_keys_report(stand: Stand, *, code: int, state: str) -> str:
    """Check the target's state, and return the "served keys" section of `check` on one line."""
    assert stand.document("status", code=code)["targets"][0]["state"] == state
    result = stand.call("check")
    assert result.exit_code == code, result.output
    return " ".join(result.stdout.partition("served keys: ")[2].split())
