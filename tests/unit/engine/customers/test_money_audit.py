"""Every dollar is counted once, and a limit means the limit. `ROTATOR_SEED` is the first seed."""

import os

import pytest

from tests.support.tiers import FULL
from tests.unit.engine.customers.money_audit import AuditedShop

FIRST = int(os.environ.get("ROTATOR_SEED", "1"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST, FIRST + 200) if FULL else (3, 5, 29, 40))
def test_reports_and_limits_agree_with_the_charges_while_keys_change_hands(seed):
    shop = AuditedShop(seed)
    for _ in range(40):
        shop.step()
