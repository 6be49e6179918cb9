"""`customer set` does not change a customer's first key when only the second key is named."""

import pytest

from tests.support.scenarios.customers import GROUP, PLANS
from tests.support.scenarios.existing_keys import run
from tests.support.stand import Stand

pytestmark = pytest.mark.usefixtures("fixed_date")

BACKGROUND = """
[[group]]
name = "background"
members = "secret/customers"
secret = "secret/background-keys/{member}"
policy = "standard"
key = { limit = 3.0 }
"""

PREPAID = "[group.plan.credit]\nprepaid = true\n"


def add_customers(stand: Stand, plans: str = "") -> None:
    stand.write([], more=GROUP + plans + BACKGROUND)
    run(stand, "customer", "add", "acme", "beta")


def limits(stand: Stand) -> tuple[float, float]:
    """Return the limits of acme's first and second key."""
    by_name = {tuple(key["name"].split("/")[-3:-1]): key for key in stand.issued().values()}
    return by_name["customers", "acme"]["limit"], by_name["background", "acme"]["limit"]


@pytest.mark.parametrize(
    "words",
    [
        "background/acme --limit 10",
        "background/acme --limit default",
        "background/acme --limit 30 --until friday",
        "background/acme --limit 10 --from friday",
        "background/acme --policy standard",
        "background/acme --limit 10 --group customers",
        "beta background/beta background/acme --limit 10",
    ],
)
def test_a_limit_or_a_policy_for_only_the_second_key_is_refused(stand, words):
    add_customers(stand)
    before = stand.state()
    output = run(stand, "customer", "set", *words.split(), code=2)
    assert "would apply to customers/acme, not to background/acme" in output
    assert stand.state() == before


def test_the_advised_edit_of_the_group_changes_only_the_second_key(stand):
    add_customers(stand)
    output = run(stand, "customer", "set", "background/acme", "--limit", "10", code=2)
    assert "edit the group background" in output
    stand.path.write_text(stand.path.read_text().replace("limit = 3.0", "limit = 10.0"))
    run(stand, "run", "--once")
    assert limits(stand) == (20, 10)


@pytest.mark.parametrize(
    "names", ["acme", "customers/acme", "background/acme acme", "customers/acme background/acme"]
)
def test_a_limit_is_set_if_the_customer_or_the_first_key_is_named(stand, names):
    add_customers(stand)
    run(stand, "customer", "set", *names.split(), "--limit", "10")
    assert limits(stand) == (10, 3)


def test_the_second_key_s_name_selects_the_customer_for_a_plan_or_a_state(stand):
    add_customers(stand, PLANS + PREPAID)
    for words, limit in (
        ("set background/acme --plan free", 5),
        ("set background/acme --plan credit --limit 15", 15),
        ("set background/acme --plan pro --limit default", 50),
        ("end background/acme --from friday", 50),
        ("resume background/acme --stay", 50),
    ):
        run(stand, "customer", *words.split())
        assert limits(stand) == (limit, 3)
