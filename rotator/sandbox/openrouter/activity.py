"""The account's activity: its spending by day, model and provider."""

import uuid
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from datetime import date, timedelta
from typing import Any

from rotator.sandbox.openrouter.errors import ApiError
from rotator.sandbox.openrouter.records import Key, ModelUsage
from rotator.sandbox.openrouter.requests import ActivityQuery, parse
from rotator.sandbox.openrouter.state import AccountState
from rotator.sandbox.openrouter.windows import window_start

_DAYS = 31
"""30 are documented. Seen live: lwlee2608/tokentop, testdata/openrouter_activity.json."""


class ActivityEndpoints(AccountState):
    def activity(self, authorization: str | None, query: Mapping[str, Any]) -> dict[str, Any]:
        """GET /activity: return the spending on completed days, newest first."""
        with self._lock:
            if not self._authenticate(authorization).management:
                raise ApiError(403, "Only management keys can perform this operation")
            request = parse(ActivityQuery, query)
            days = self._select_days(request.date)
            totals = defaultdict[tuple[date, str], ModelUsage](ModelUsage)
            for key in self._select_keys(request.api_key_hash):
                for (day, model), usage in key.model_usage.items():
                    if day in days:
                        totals[day, model] += usage
            newest_first = sorted(totals.items(), reverse=True)
            return {"data": [row for of, usage in newest_first for row in _render(*of, usage)]}

    def _select_days(self, requested: date | None) -> set[date]:
        today = window_start("daily", self.now()).date()
        days = {today - timedelta(days=age) for age in range(1, _DAYS + 1)}
        if requested is None:
            return days
        if requested not in days:  # Seen live for today: steipete/CodexBar#3133.
            raise ApiError(400, "Date must be within the last 30 (completed) UTC days")
        return {requested}

    def _select_keys(self, hash_: str | None) -> Iterable[Key]:
        """Return one key, or all in scope. That those include deleted keys is an assumption."""
        if hash_ is None:
            return [key for key in self._keys.values() if self._is_in_scope(key.workspace_id)]
        key = self._keys.get(hash_)
        if key is not None and key.deleted and self.deviations.deleted_key_activity_empty:
            return ()
        return (self._key(hash_),)


def _render(day: date, model: str, usage: ModelUsage) -> Iterator[dict[str, Any]]:
    """Yield a row for each of up to two providers, because live responses repeat day and model."""
    counts = usage.counts
    half = counts.requests // 2
    for provider, requests in (("Sandbox", counts.requests - half), ("Sandbox Fallback", half)):
        if requests:
            yield {
                "date": f"{day} 00:00:00",  # Seen live: steipete/CodexBar#3184.
                "model": model,
                "model_permaslug": model,
                "endpoint_id": str(uuid.uuid5(uuid.NAMESPACE_URL, f"{provider}/{model}")),
                "provider_name": provider,
                "usage": usage.usd * requests / counts.requests,
                "byok_usage_inference": usage.byok * requests / counts.requests,
                "requests": requests,
                "prompt_tokens": counts.prompt_tokens * requests // counts.requests,
                "completion_tokens": counts.completion_tokens * requests // counts.requests,
                "reasoning_tokens": 0,
                "cached_tokens": 0,
            }
