"""The group and customer id in a target's name."""

from rotator.core.target import CustomerRef, RotationPolicy, SecretRef, Target, parse_customer_ref

SECRET = SecretRef("secret/app", "key")


def test_a_customers_target_knows_its_group_and_id() -> None:
    customer = CustomerRef("team", "ann@example.com")
    target = Target(str(customer), SECRET, RotationPolicy())
    assert target.name == "team/ann@example.com"
    assert target.is_customer
    assert (target.customer, target.group) == (customer, "team")
    assert target.customer_id == "ann@example.com"


def test_a_standalone_target_has_no_group() -> None:
    target = Target("billing-api", SECRET, RotationPolicy())
    assert not target.is_customer
    assert (target.customer, target.group, target.customer_id) == (None, None, None)


def test_parsing_keeps_malformed_input_intact_for_error_messages() -> None:
    assert parse_customer_ref("team/") == CustomerRef("team", "")
    assert parse_customer_ref("team/a/b") == CustomerRef("team", "a/b")
