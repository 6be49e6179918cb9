"""Release 1 set limits on new keys only, so an upgrade must not limit the keys that are in use."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from rotator.core.target import KeySettings, OverLimitAction
from rotator.engine.usage import collect_current_usage
from tests.compatibility.stored_state import documents
from tests.unit.engine.harness import PATH, POLICY, target
from tests.unit.engine.invariants import FIELD
from tests.unit.engine.year import Year

AT = datetime(2026, 12, 22, 15, tzinfo=UTC)
"""When the new version starts, a few minutes after release 1 wrote its ledger."""

MONTH_ENDS = datetime(2026, 12, 31, 23, tzinfo=UTC)
LEDGER = documents("1")["targets/in-grace"]
TARGET = target(
    policy=replace(POLICY, every=timedelta(days=3)),
    key=KeySettings(limit=10.0, limit_reset="monthly"),
)


class Upgraded(Year):
    """A target of release 1 that goes on under this version: a served key, and two in their grace."""

    def __init__(
        self,
        limit: float | None,
        spent: tuple[float, ...] = (15.0, 0.0, 0.0),
        *,
        per_hour: float = 0.05,
        over_limit: OverLimitAction = OverLimitAction.REFUSE,
    ) -> None:
        aim = replace(TARGET, key=replace(TARGET.key, over_limit=over_limit))
        super().__init__((aim,), {aim.name: per_hour})
        self.harness.clock.advance(AT - self.now)
        text = json.dumps(LEDGER).replace(LEDGER["secret"]["path"], PATH)
        self.old: list[str] = []
        for entry, usd in zip((LEDGER["served"], *LEDGER["retiring"]), spent, strict=True):
            body = {"name": "x", "limit": limit, "limit_reset": limit and "monthly"}
            made = self.account.create_key(f"Bearer {self.management_key}", body)
            self.old.append(made["data"]["hash"])
            self.account.spend(self.old[-1], usd)
            text = text.replace(entry["hash"], self.old[-1])
            if entry is LEDGER["served"]:
                self.harness.vault.put(PATH, {"OTHER": "stays", FIELD: made["key"]})
        self.harness.vault.put(f"state/targets/{aim.name}", json.loads(text))

    def had(self) -> float:
        """What the application could spend since the upgrade."""
        return sum(self.spent["app"].values())

    def wanted(self) -> Any:
        """What it would have spent. It may go on with an old key for half an hour too long."""
        per_hour = self.wants["app"]
        return pytest.approx(per_hour * ((self.now - AT) / timedelta(hours=1)), abs=per_hour)


@pytest.mark.parametrize(
    ("limit", "spent"),
    [(None, (15.0, 0.0, 0.0)), (100.0, (15.0, 0.0, 0.0)), (10.0, (6.0, 7.0, 0.0))],
    ids=["without a limit", "raised in the console", "shared between rotations"],
)
def test_no_application_is_rejected_after_the_upgrade_or_the_following_rotations(
    limit: float | None, spent: tuple[float, ...]
) -> None:
    life = Upgraded(limit, spent)
    life.live(MONTH_ENDS)
    assert life.had() == life.wanted()
    assert life.limits_set() == 0
    assert all(life.account._keys[each].deleted for each in life.old)


def test_from_the_next_rotation_on_the_target_has_its_limit() -> None:
    life = Upgraded(None, per_hour=1.0)
    life.live(AT + timedelta(days=2))
    before = life.had()
    assert before == life.wanted()
    life.live(MONTH_ENDS)
    keys = (each for each in life.account.all_keys() if not each["management"])
    later = sum(each["usage"] for each in keys if each["hash"] not in life.old)
    assert 10.0 <= later <= 10.0 + 1.0 * life.longest_poll_gap / timedelta(hours=1)


def test_a_release_1_key_is_not_disabled_for_exceeding_the_configured_limit() -> None:
    life = Upgraded(None, over_limit=OverLimitAction.DISABLE)
    life.live(AT + timedelta(days=2))
    assert life.account.works(life.old[0])
    assert life.had() == life.wanted()


def test_a_release_1_key_triggers_a_warning_before_it_exhausts_its_own_limit() -> None:
    life = Upgraded(10.0, (6.0, 7.0, 0.0))
    life.live(AT + timedelta(days=1))
    found = life.harness.ledger()
    assert found is not None
    assert found.warned is not None
    assert (found.warned.share, found.warned.limit) == (50, 10.0)


def test_the_spending_of_a_release_1_key_is_in_the_reports() -> None:
    life = Upgraded(None)
    life.live(MONTH_ENDS)
    keys = {each.hash: each for each in life.daemon.context.issuer.list_keys(None)}
    found, _ = collect_current_usage(life.daemon.context, [TARGET], keys, life.now, threads=1)
    assert found.targets["app"].credits.monthly == pytest.approx(15.0 + life.had())


def test_a_month_later_the_ledger_has_no_migration_fields_left() -> None:
    life = Upgraded(None)
    life.live(AT + timedelta(days=45))
    written = json.dumps(life.harness.vault.current("state/targets/app"))
    assert "limit_kept" not in written
    assert "uncounted" not in written
