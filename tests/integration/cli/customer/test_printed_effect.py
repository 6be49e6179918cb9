"""`customer add` and `customer set` print what a customer may spend, before and after."""

import pytest

from tests.support.scenarios.customers import GROUP, PLANS, patch
from tests.support.scenarios.existing_keys import run
from tests.support.stand import CALM

WITH_PLANS = f"{GROUP}{PLANS}[group.plan.credit]\nprepaid = true\n"
WITHOUT_LIMIT = GROUP.partition("key = ")[0]


@pytest.mark.parametrize(
    ("group", "entry", "command", "effect"),
    [
        (GROUP, None, "add", "state active, limit $20/month"),
        (WITHOUT_LIMIT, None, "add", "state active, limit not set"),
        (WITH_PLANS, None, "add --plan pro", "state active, plan pro, limit $50/month"),
        (GROUP, {}, "set --limit 2/day", "limit $20/month -> $2/day"),
        (GROUP, {"limit": 7}, "set --limit default", "limit $7/month -> $20/month"),
        (GROUP, {}, "set --policy on-request", "policy default -> on-request, limit still $20/month"),
        (GROUP, {}, "set --limit 30 --from 2099-01-01", "limit default until 2099-01-01 then 30"),
        (WITH_PLANS, {"plan": "pro"}, "set --plan free", "plan pro -> free, limit $50/month -> $5/month"),
        (WITH_PLANS, {"plan": "credit", "limit": 15}, "set --limit 10", "limit $15 lifetime -> $10 lifetime"),
        (WITH_PLANS, {"plan": "free"}, "set --plan pro --from 2099-01-01", "plan free until 2099-01-01 then pro, limit still $5/month"),
        (WITH_PLANS, {"plan": "free"}, "set --plan credit --limit 9 --from 2099-01-01", "plan free until 2099-01-01 then credit, limit still $5/month, prepaid limit $9"),
    ],
    ids=lambda value: value if str(value).startswith(("add", "set")) else "",
)  # fmt: skip
def test_the_line_shows_the_limit_in_force(stand, group, entry, command, effect):
    stand.write([], policy=CALM, more=group)
    if entry is not None:
        patch(stand, acme=entry)
    assert f"customers/acme: {effect};" in run(stand, "customer", *command.split(), "acme")
