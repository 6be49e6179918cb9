"""The previous release lets keys spend again that were stopped at a guardrail's budget."""

from datetime import timedelta

from rotator.core.keys.model import get_limit_period_end
from tests.compatibility.history import PREVIOUS
from tests.support.clock import skip_sleeps
from tests.support.releases.stages import Program
from tests.support.scenarios.guardrail_budget import GuardedShop


def begin_next_month(stand):
    now = stand.times()
    stand.times.advance(get_limit_period_end("monthly", now) - now + timedelta(hours=1))


def test_the_keys_have_no_limit_after_the_reset(stand, monkeypatch, receiver, pager, released):
    skip_sleeps(stand.times, monkeypatch.setattr)
    begin_next_month(stand)
    shop = GuardedShop(stand, receiver, pager)
    shop.spend_with_two_keys()
    shop.run()
    assert shop.limits() == [45, 5]
    begin_next_month(stand)
    result = Program(stand, released(PREVIOUS)).run_shifted("run", "--once")
    assert result.returncode == 0, result.stdout + result.stderr
    assert shop.limits()[1] is None


def test_the_previous_release_ignores_the_stored_lookups(
    stand, monkeypatch, receiver, pager, released
):
    skip_sleeps(stand.times, monkeypatch.setattr)
    begin_next_month(stand)
    shop = GuardedShop(stand, receiver, pager)
    shop.account.spend(shop.first, 50)
    shop.run()
    assert "rotator/spend/guardrails" in stand.sandbox.vault.secrets
    previous = Program(stand, released(PREVIOUS))
    for command in (("run", "--once"), ("audit", "verify")):
        result = previous.run_shifted(*command)
        assert result.returncode == 0, result.stdout + result.stderr
