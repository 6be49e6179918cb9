"""Targets whose creates OpenRouter rejects for the same reason share one backoff."""

from datetime import datetime, timedelta

import pytest

from rotator.core.keys.model import NewKeySpec
from rotator.core.target import Target
from rotator.engine.reconcile import reconcile
from rotator.errors import RejectedError
from tests.support.engine.harness import EngineHarness, target
from tests.support.fakes.faults import Kind

MINUTE = timedelta(minutes=1)
NO_CREDIT = "insufficient credits"


class Account:
    """Many targets that need a first key, and an account that rejects their creates."""

    def __init__(self, names: list[str]) -> None:
        self.harness = EngineHarness(
            targets=tuple(target(name, path=f"secret/{name}") for name in names)
        )
        for configured_target in self.harness.targets:
            self.harness.vault.put(configured_target.secret.path, {"OTHER": "stays"})
        self.wakes: dict[str, datetime | None] = dict.fromkeys(names, self.harness.clock.now())
        self.refused: dict[str, str] = dict.fromkeys(names, NO_CREDIT)
        self.tries: list[str] = []
        self.harness.account.on_make = self._make

    def _make(self, new: NewKeySpec) -> None:
        name = next(target_name for target_name in self.wakes if f"/{target_name}/" in new.name)
        self.tries.append(name)
        if name in self.refused:
            raise RejectedError("openrouter", "create key", self.refused[name], status=402)

    def run_for(self, duration: timedelta) -> None:
        """Run for the given duration, and reconcile each target at its wake time."""
        ends = self.harness.clock.now() + duration
        while self.harness.clock.now() < ends:
            for configured_target in self.harness.targets:
                wake = self.wakes[configured_target.name]
                if wake is not None and wake <= self.harness.clock.now():
                    self.reconcile(configured_target)
            self.harness.clock.advance(MINUTE / 4)

    def reconcile(self, configured_target: Target) -> None:
        self.wakes[configured_target.name] = reconcile(
            self.harness.context, configured_target
        ).wake_at

    def without_key(self) -> set[str]:
        return {
            target.name
            for target in self.harness.targets
            if not self.harness.served_hash(target.secret.path)
        }


@pytest.mark.slow
def test_targets_rejected_for_the_same_reason_share_retries_and_all_recover_soon() -> None:
    account = Account([f"t{number}" for number in range(20)])
    account.run_for(timedelta(hours=12))
    assert len(account.tries) < 20 + 12 * 10
    account.refused.clear()
    account.run_for(16 * MINUTE)
    assert not account.without_key()


def test_after_a_short_outage_all_targets_have_a_key_within_minutes() -> None:
    account = Account([f"t{number}" for number in range(20)])
    account.run_for(2 * MINUTE)
    account.refused.clear()
    account.run_for(3 * MINUTE)
    assert not account.without_key()


def test_new_targets_and_those_rejected_for_another_reason_do_not_share_the_backoff() -> None:
    account = Account(["a", "b", "c", "new"])
    account.refused |= {"c": "no such workspace"}
    new = account.harness.targets[3]
    account.wakes["new"] = None
    account.run_for(timedelta(hours=2))
    del account.refused["new"], account.refused["c"]
    account.reconcile(new)
    assert "new" not in account.without_key()
    account.run_for(16 * MINUTE)
    assert account.without_key() == {"a", "b"}


@pytest.mark.parametrize("full", [True, False])
def test_a_resync_ends_the_backoff_once_the_management_key_works_again(full: bool) -> None:
    harness = EngineHarness()
    harness.faults.choose = lambda _, name, __: Kind.UNAUTHORISED if name == "create" else None
    for _ in range(5):
        report = harness.run()
        assert report.wake_at is not None
        harness.clock.advance(report.wake_at - harness.clock.now())
    harness.run()
    harness.faults.choose = lambda *_: None
    harness.run(full=full)
    assert (harness.served_hash() is not None) is full, "only a listing shows that it works"
