"""What `rotate`, `check` and `status` say if the management key may not read guardrails."""

import re

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.scenarios.access import custom
from tests.support.scenarios.policies import adopt, output

pytestmark = pytest.mark.slow

NONE = 'key.guardrail = "none"'
GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/keys/{member}"
policy = "standard"
key.limit = 5.0
OPT_OUT
plan.pro.limit = 50.0
"""


def forbid_guardrails(account):
    account.access = custom(without=["Guardrails"])


def forbid_policies(account):
    account.deviations.policies_forbidden = True


FORBIDDEN = [
    pytest.param(forbid_guardrails, id="guardrails"),
    pytest.param(forbid_policies, id="policies", marks=pytest.mark.organization),
]


def opt_out(stand):
    """Add the setting to the last target."""
    stand.path.write_text(f"{stand.path.read_text()}{NONE}\n")


@pytest.mark.parametrize("forbid", FORBIDDEN)
def test_each_command_names_the_permission_once_until_the_opt_out(stand, forbid):
    old = adopt(stand)
    forbid(stand.sandbox.account)
    commands = {("check",): 1, ("plan",): 0, ("rotate", "app", "--dry-run"): 0}
    for command, code in commands.items():
        printed = output(stand, *command, code=code)
        assert printed.count("may not read guardrail") == printed.count(NONE) == 1, printed
        assert "inherit" not in printed
    assert NONE in output(stand, "rotate", "app", code=1)
    assert list(stand.issued()) == [old]
    assert NONE in stand.call("status").output.replace("\n", " ")

    opt_out(stand)
    assert "guardrail" not in output(stand, "rotate", "app")
    assert stand.served("app") != old
    output(stand, "run", "--once")
    for command in (("check", "--strict"), ("status",), ("plan",)):
        assert "guardrail" not in output(stand, *command)


def test_the_advice_can_be_followed_with_an_inline_key_table(stand):
    adopt(stand)
    stand.sandbox.account.access = custom(without=["Guardrails"])
    config = stand.path.read_text()
    stand.path.write_text(f"{config}key = {{ limit = 50 }}\n")
    advice = re.search(r"add `([^`]+)` inside", output(stand, "rotate", "app", code=1))
    stand.path.write_text(f"{config}key = {{ limit = 50, {advice[1]} }}\n")
    output(stand, "rotate", "app")


@pytest.mark.parametrize("forbid", FORBIDDEN)
def test_check_names_the_targets_and_groups_that_wait_in_an_account_without_keys(stand, forbid):
    stand.write(["shop", "stated"], more=GROUP.replace("OPT_OUT", ""))
    opt_out(stand)
    stand.sandbox.vault.write("customers", {})
    assert "may not read" not in stand.call("check").output
    forbid(stand.sandbox.account)
    assert "routine rotations of shop, customers/* fail" in output(stand, "check", code=1)


def test_status_announces_the_failure_before_a_rotation_is_due(stand):
    adopt(stand)
    output(stand, "run", "--once")
    stand.sandbox.account.access = custom(without=["Guardrails", "BYOK provider keys"])
    printed = output(stand, "status")
    assert "Routine rotations will fail" in printed
    assert "may not inherit allowlist entries" in printed


def test_check_fails_once_for_a_key_that_is_known_to_be_restricted(stand):
    stand.sandbox.account.add_guardrail(adopt(stand))
    output(stand, "rotate", "app")
    stand.sandbox.account.access = custom(without=["Guardrails"])
    assert output(stand, "check", code=1).count("routine rotations") == 1
    opt_out(stand)
    assert "is only for keys that have neither" in output(stand, "check", code=1)


@pytest.mark.organization
def test_an_organization_waits_if_only_a_keys_own_policies_are_forbidden(stand):
    old = adopt(stand)
    stand.sandbox.account.add_policy("model_availability", old, allowed_models=["a/b"])
    output(stand, "run", "--once")
    path = "*/guardrails/policies/assignments/*"
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, status=403, path=path, count=None))
    for command in (("check",), ("rotate", "app")):
        assert "may not read guardrail policies" in output(stand, *command, code=1)
    assert list(stand.issued()) == [old]


def test_a_groups_opt_out_covers_its_customers_on_a_plan(stand):
    stand.write([], more=GROUP.replace("OPT_OUT", ""))
    stand.sandbox.account.access = custom(without=["Guardrails"])
    output(stand, "customer", "add", "acme", "--plan", "pro")
    assert NONE in output(stand, "rotate", "customers/acme", code=1)
    assert len(stand.issued()) == 1

    stand.write([], more=GROUP.replace("OPT_OUT", NONE))
    output(stand, "rotate", "customers/acme")
    assert len(stand.issued()) == 2
    assert "guardrail" not in output(stand, "check")


def test_a_groups_opt_out_removes_no_guardrail_from_a_customer_on_a_plan(stand):
    guardrail = stand.sandbox.account.add_guardrail()
    stand.write([], more=GROUP.replace("OPT_OUT", f'key.guardrail = "{guardrail}"'))
    output(stand, "customer", "add", "acme", "--plan", "pro")
    stand.write([], more=GROUP.replace("OPT_OUT", NONE))
    output(stand, "run", "--once")
    output(stand, "rotate", "customers/acme")
    assert guardrail in output(stand, "status", "customers/acme")
    assert not [event for event in stand.events() if "key.detach" in event.values()]


def test_a_group_cannot_opt_out_if_one_of_its_plans_assigns_a_guardrail(stand):
    plan = f'plan.free.guardrail = "{stand.sandbox.account.add_guardrail()}"'
    stand.write([], more=GROUP.replace("OPT_OUT", f"{NONE}\n{plan}"))
    assert "its plan free assigns a guardrail" in output(stand, "check", code=2)
