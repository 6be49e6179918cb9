"""A month of made-up spending by 30 keys, for ``rotator sandbox --sample-spending``.

The sample has what an operator would look for: a runaway key, a key at its limit, some BYOK
spending, idle keys, and keys that are older than 90 days.
"""

import math
import random
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import NamedTuple

from rotator.sandbox.openrouter import OpenRouterAccount
from rotator.sandbox.openrouter.records import RequestCounts

RUNAWAY_KEY = "nightly-evals"
RUNAWAY_MODEL = "anthropic/claude-opus-4.1"
RUNAWAY_DAYS = 4
"""How many days ago the runaway key's spending jumped."""

_RUNAWAY_DAILY_USD = 78.0
_EXHAUSTED_KEY = "support-bot"
_BYOK_KEY = "search-indexer"
_WEEKEND_FACTOR = 0.55
_DAYS = 31
_PROMPT_TOKENS = 1850
_COMPLETION_TOKENS = 420
_USD_PER_REQUEST = {
    RUNAWAY_MODEL: 0.06,
    "anthropic/claude-sonnet-4.5": 0.012,
    "openai/gpt-5": 0.0065,
}
"""The rough cost of a request with that many tokens, for the expensive models."""
_CHEAP_USD_PER_REQUEST = 0.0012


class _SampleKey(NamedTuple):
    name: str
    model: str
    daily_usd: float
    monthly_limit: float | None = None


_SMALL_MODELS = ("openai/gpt-5-mini", "google/gemini-2.5-flash", "mistralai/mistral-small")
_KEYS = (
    _SampleKey("chat-backend", "anthropic/claude-sonnet-4.5", 19.0, 800),
    _SampleKey("code-review", "openai/gpt-5", 11.0, 500),
    _SampleKey(_EXHAUSTED_KEY, "anthropic/claude-sonnet-4.5", 7.0),
    _SampleKey(_BYOK_KEY, "google/gemini-2.5-flash", 5.5, 400),
    _SampleKey("translations", "deepseek/deepseek-chat", 4.0, 150),
    _SampleKey(RUNAWAY_KEY, RUNAWAY_MODEL, 2.5),
    *(
        _SampleKey(f"{team}-{stage}", _SMALL_MODELS[number % len(_SMALL_MODELS)], daily_usd, limit)
        for number, team in enumerate(("web", "mobile", "data", "growth", "docs", "sales"))
        for stage, daily_usd, limit in (
            ("staging", 0.5, 50),
            ("ci", 0.2, 25),
            ("dev", 0.1, None),
            ("prototype", 0.0, None),
        )
    ),
)


def add_sample_spending(account: OpenRouterAccount, management_key: str) -> None:
    """Create the keys with their past spending. The account must not be serving requests yet."""
    authorization = f"Bearer {management_key}"
    rng = random.Random(1)
    now = account.now()
    account.total_credits += 3000
    for sample in _KEYS:
        body = {"name": sample.name, "limit": sample.monthly_limit, "limit_reset": "monthly"}
        with _backdated(account, now - timedelta(days=rng.randint(_DAYS + 1, 110))):
            hash_ = account.create_key(authorization, body)["data"]["hash"]
        for age in range(_DAYS, -1, -1) if sample.daily_usd else ():
            usd = round(_compute_usual_cost(sample, now, age) * rng.uniform(0.8, 1.2), 4)
            byok = usd / 4 if sample.name == _BYOK_KEY else 0.0
            counts = _estimate_counts(sample.model, usd + byok)
            with _backdated(account, now - timedelta(days=age)):
                account.spend(hash_, usd, byok=byok, model=sample.model, counts=counts)
        if sample.name == _EXHAUSTED_KEY:
            spent = account.get_key(authorization, hash_)["data"]["usage_monthly"]
            account.update_key(authorization, hash_, {"limit": int(spent) or spent})


def _compute_usual_cost(sample: _SampleKey, now: datetime, age: int) -> float:
    """Return what a key spent `age` days ago, without the random variation."""
    share_of_day = 1.0 if age else (now.hour + 1) / 24
    if sample.name == RUNAWAY_KEY and age <= RUNAWAY_DAYS:
        return _RUNAWAY_DAILY_USD * share_of_day
    is_weekend = (now - timedelta(days=age)).weekday() >= 5
    return sample.daily_usd * share_of_day * (_WEEKEND_FACTOR if is_weekend else 1.0)


def _estimate_counts(model: str, usd: float) -> RequestCounts:
    """Return the requests and tokens that an amount buys from a model."""
    requests = math.ceil(usd / _USD_PER_REQUEST.get(model, _CHEAP_USD_PER_REQUEST))
    return RequestCounts(requests, requests * _PROMPT_TOKENS, requests * _COMPLETION_TOKENS)


@contextmanager
def _backdated(account: OpenRouterAccount, at: datetime) -> Iterator[None]:
    clock = account.now
    account.now = lambda: at
    try:
        yield
    finally:
        account.now = clock
