"""The made-up spending of `rotator sandbox --sample-spending`."""

from rotator.sandbox.openrouter import OpenRouterAccount
from rotator.sandbox.sample_spending import add_sample_spending
from tests.support.samples.builders import NOW


def test_the_counts_of_requests_and_tokens_fit_the_cost() -> None:
    account = OpenRouterAccount(now=lambda: NOW)
    management_key = account.add_management_key()
    add_sample_spending(account, management_key)
    rows = account.activity(f"Bearer {management_key}", {})["data"]
    assert rows
    for row in rows:
        usd = row["usage"] + row["byok_usage_inference"]
        tokens = row["prompt_tokens"] + row["completion_tokens"]
        assert 0.05 < usd / tokens * 1_000_000 < 100, row
        assert 100 * row["requests"] < row["completion_tokens"] < row["prompt_tokens"], row
