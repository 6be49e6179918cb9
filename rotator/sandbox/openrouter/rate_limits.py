"""Rate limits of the simulated API: calls per minute, and key changes per day."""

import math
import re
from datetime import timedelta

from rotator.sandbox.openrouter.errors import ApiError
from rotator.sandbox.openrouter.state import AccountState
from rotator.sandbox.openrouter.windows import window_start

PREFIX = "/api/v1"
DAILY_QUOTA = "keys-modify-api-rpd-v2"
"""OpenRouter's name for the daily quota of key changes."""

_RATE_LIMIT_METADATA = {"error_type": "rate_limit_exceeded"}


def rate_limit_bucket(method: str, path: str) -> str:
    """Return a request's rate limit bucket, such as `GET /keys`. DELETE counts as PATCH."""
    route = re.sub(r"^/keys/[^/]+$", "/keys/{hash}", path.removeprefix(PREFIX))
    return f"{'PATCH' if method == 'DELETE' else method} {route}"


class RateLimits(AccountState):
    def admit(self, method: str, path: str, authorization: str | None, address: str) -> None:
        """Count a request, even one that fails later, and raise a 429 if it exceeds a limit.

        The limit per minute applies to each endpoint and client IP `address`. A management key's
        writes to key endpoints also count toward the account's daily quota.
        """
        endpoint = rate_limit_bucket(method, path)
        with self._lock:
            now = self.now()
            minute, day = now.replace(second=0, microsecond=0), window_start("daily", now)
            for expired in [bucket for bucket in self._calls if bucket[0] not in {minute, day}]:
                del self._calls[expired]
            minute_bucket, daily_bucket = (minute, f"{endpoint} {address}"), (day, "changes")
            self._calls[minute_bucket] += 1
            if method != "GET" and "/keys" in endpoint and self._is_management_key(authorization):
                self._calls[daily_bucket] += 1
                quota = self.changes_per_day
                if quota is not None and self._calls[daily_bucket] > quota:
                    midnight = day + timedelta(days=1)
                    headers = {
                        "X-RateLimit-Limit": str(quota),
                        "X-RateLimit-Remaining": "0",
                        "X-RateLimit-Reset": str(round(midnight.timestamp() * 1000)),
                    }
                    raise ApiError(
                        429, f"Rate limit exceeded: {DAILY_QUOTA}", _RATE_LIMIT_METADATA, headers
                    )
            if self._calls[minute_bucket] > self.calls_per_minute.get(endpoint, math.inf):
                raise ApiError(429, "Rate limit exceeded", _RATE_LIMIT_METADATA)
