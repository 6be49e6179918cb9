"""`customer set` succeeds only after each working key has the new limit."""

import pytest

from rotator.adapters.openrouter.issuer import OpenRouterIssuer
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import run

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")


def add_customer(stand, key_count):
    stand.write([], policy='every = "365d"\ngrace = "60d"', more=GROUP)
    run(stand, "customer", "add", "acme")
    for _ in range(key_count - 1):
        run(stand, "rotate", "acme")


def list_limits(stand):
    return [key["limit"] for key in stand.issued().values()]


@pytest.mark.parametrize("key_count", [1, 3])
@pytest.mark.parametrize("limit", [5, 90])
def test_each_working_key_gets_the_limit(stand, key_count, limit):
    add_customer(stand, key_count)
    run(stand, "customer", "set", "acme", "--limit", str(limit))
    assert list_limits(stand) == [limit] * key_count


@pytest.mark.parametrize(("failures", "code", "limit"), [(1, 0, 5), (None, 1, 20)])
def test_a_failed_change_is_retried_and_is_no_success(stand, failures, code, limit):
    add_customer(stand, 2)
    fault = Fault(
        kind=FaultKind.ERROR, api="openrouter", method="PATCH", count=failures, status=500
    )
    stand.sandbox.faults.add(fault)
    run(stand, "customer", "set", "acme", "--limit", "5", code=code)
    assert list_limits(stand) == [limit, limit]


def test_a_limit_that_does_not_last_fails_the_command(stand, monkeypatch):
    add_customer(stand, 2)
    monkeypatch.setattr(OpenRouterIssuer, "set_limit", lambda *_: None)
    output = run(stand, "customer", "set", "acme", "--limit", "90", code=1)
    assert "a key may still have its former limit" in output
