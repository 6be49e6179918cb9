"""Rate limits of the simulated API: calls per minute, and key changes per day."""

from __future__ import annotations

import math
import re
from datetime import timedelta

from sandbox.openrouter.errors import ApiError
from sandbox.openrouter.state import AccountState
from sandbox.openrouter.windows import window_start

PREFIX = "/api/v1"
DAILY_QUOTA = "keys-modify-api-rpd-v2"
"""The provider's name for the number of key changes that a day allows."""

_LIMITED = {"error_type": "rate_limit_exceeded"}


def endpoint_of(method: str, path: str) -> str:
    """Return what calls are counted by, such as `GET /keys`. PATCH and DELETE share a count."""
    route = re.sub(r"^/keys/[^/]+$", "/keys/{hash}", path.removeprefix(PREFIX))
    return f"{'PATCH' if method == 'DELETE' else method} {route}"


class RateLimits(AccountState):
    def admit(self, method: str, path: str, authorization: str | None, address: str) -> None:
        """Count a call that arrives, whatever becomes of it. Raises ApiError if it is one too many."""
        endpoint = endpoint_of(method, path)
        with self._lock:
            now = self.now()
            minute, day = now.replace(second=0, microsecond=0), window_start("daily", now)
            for old in [each for each in self._calls if each[0] not in {minute, day}]:
                del self._calls[old]
            from_address, changes = (minute, f"{endpoint} {address}"), (day, "changes")
            self._calls[from_address] += 1
            if method != "GET" and "/keys" in endpoint and self._manages(authorization):
                self._calls[changes] += 1
                most = self.changes_per_day
                if most is not None and self._calls[changes] > most:
                    midnight = day + timedelta(days=1)
                    headers = {
                        "X-RateLimit-Limit": str(most),
                        "X-RateLimit-Remaining": "0",
                        "X-RateLimit-Reset": str(round(midnight.timestamp() * 1000)),
                    }
                    raise ApiError(429, f"Rate limit exceeded: {DAILY_QUOTA}", _LIMITED, headers)
            if self._calls[from_address] > self.calls_per_minute.get(endpoint, math.inf):
                raise ApiError(429, "Rate limit exceeded", _LIMITED)
