"""Customer plans, and groups that share a customer list, in the configuration."""

import pytest

from rotator.core.customers.group import CustomerPlan
from rotator.errors import ConfigurationError
from tests.support.samples.config import MINIMAL, read

GROUP = """
[[group]]
name = "{0}"
members = {1}
secret = "secret/{0}-keys/{{member}}"
policy = "standard"
max_limit = 100
"""
SHOP = MINIMAL + GROUP.format("shop", '"secret/customers"')


def test_a_group_has_plans() -> None:
    plans = '[group.plan.pro]\nlimit = 50\n[group.plan.slow]\npolicy = "standard"\n'
    (group,) = read(SHOP + plans).groups
    assert group.plans == {"pro": CustomerPlan(50.0), "slow": CustomerPlan(policy="standard")}


@pytest.mark.parametrize(
    ("plan", "told"),
    [
        (
            "[group.plan.pro]\nlimit = 101",
            "plan.pro.limit: must not be more than the group's max_limit",
        ),
        (
            '[group.plan.pro]\nlimit = "unlimited"',
            "plan.pro.limit: must not be more than the group's",
        ),
        (
            '[group.plan.pro]\nlimit = "50"',
            'plan.pro.limit: must be a number of US dollars, as in 50.0, or "unl',
        ),
        ('[group.plan.pro]\npolicy = "fast"', 'plan.pro.policy: there is no policy "fast"'),
        ("[group.plan.pro]\nlimits = 5", 'plan.pro.limits: unknown key; did you mean "limit"?'),
        ("[group.plan.Pro]\nlimit = 5", "plan.Pro: must be 1 to 63 lower-case letters"),
        ("[group.plan]\nlimit = 5", "plan: a plan needs a name: write [group.plan.pro]"),
    ],
)
def test_an_invalid_plan_is_reported_with_its_location_and_cause(plan: str, told: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        read(SHOP + plan)
    (problem,) = caught.value.problems
    assert f"group[0].{told}" in problem


def test_two_groups_can_share_a_customer_list_and_the_first_is_primary() -> None:
    first, second = read(SHOP + GROUP.format("background", '"secret/customers"')).groups
    assert (first.is_primary, second.is_primary) == (True, False)
    for more, message in (
        (
            GROUP.format("b", '["secret/customers", "secret/more"]'),
            "groups that share a customer list must have identical",
        ),
        (
            GROUP.format("b", '"secret/customers"') + "[group.plan.pro]\nlimit = 5",
            "move the plans there",
        ),
    ):
        with pytest.raises(ConfigurationError) as caught:
            read(SHOP + more)
        (problem,) = caught.value.problems
        assert message in problem
