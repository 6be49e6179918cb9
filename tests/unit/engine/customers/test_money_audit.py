"""Every dollar is counted once, and a limit means the limit. `ROTATOR_SEED` is the first seed."""

import os

import pytest

from tests.support.tiers import FULL
from tests.unit.engine.customers.money_audit import AuditedShop, ChangingLimitShop, MonthEndShop

FIRST = int(os.environ.get("ROTATOR_SEED", "1"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST, FIRST + 200) if FULL else (3, 5, 29, 35, 40))
def test_reports_and_limits_agree_with_the_charges_while_keys_change_hands(seed):
    shop = AuditedShop(seed)
    for _ in range(40):
        shop.step()


@pytest.mark.table
@pytest.mark.parametrize("seed", range(FIRST, FIRST + 200) if FULL else (1, 2, 1798678421))
def test_each_dollar_is_in_one_row_if_keys_are_adopted_or_deleted_around_a_months_end(seed):
    shop = MonthEndShop(seed)
    for _ in range(16):
        shop.step()
    assert any("W" not in period for period in shop.closed_rows), "a month has ended"


@pytest.mark.parametrize("seed", range(FIRST, FIRST + 200) if FULL else (2, 1))
def test_a_lifetime_limit_holds_while_it_is_raised_and_lowered_across_rotations(seed):
    shop = ChangingLimitShop(seed)
    for _ in range(30):
        shop.step()
    assert shop.done["raised"]
    assert shop.done["lowered"]
