"""`run --once` keeps a supplied Vault token valid."""

import json
from copy import replace
from datetime import datetime, timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.integration.cli.vault.harness import HOUR, POLICY, UserLogin, prepared
from tests.support.network.proxy import Proxy

LOOKUP = '\npath "auth/token/lookup-self" { capabilities = ["read"] }'


@pytest.mark.parametrize(
    ("options", "policy", "hours_before", "hours_after"),
    [
        ({}, POLICY, 2, 24),
        ({}, POLICY, 720, 720),
        ({"num_uses": 1000}, POLICY, 2, 2),
        ({"no_default_policy": True}, POLICY, 2, 2),
        ({"no_default_policy": True}, POLICY + LOOKUP, 2, 2),
    ],
    ids=["renewed", "extended", "limited uses", "lookup denied", "renewal denied"],
)
def test_a_run_silently_renews_a_token_if_that_is_allowed_and_harmless(
    stand, real_vault, options, policy, hours_before, hours_after
):
    admin, prefix = prepared(stand, real_vault, policy)
    tokens = admin.auth.token
    token = tokens.create(policies=[prefix], ttl="24h", **options)["auth"]["client_token"]
    tokens.renew(token, increment=f"{hours_before}h")
    stand.environment["STAND_VAULT_TOKEN"] = token
    result = stand.call("run", "--once")
    assert result.exit_code == 0, result.output
    assert "token" not in result.stderr
    assert round(tokens.lookup(token)["data"]["ttl"] / HOUR) == hours_after


@pytest.mark.usefixtures("instant_sleep")
def test_a_run_does_not_try_to_renew_while_vault_is_down(stand):
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, api="vault", status=503, count=None))
    assert stand.call("run", "--once").exit_code == 1
    assert stand.sandbox.calls.count("vault", "*", "*/auth/token/*") == 0


@pytest.mark.usefixtures("instant_sleep")
def test_a_failed_renewal_is_a_warning(stand):
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, path="*/auth/token/*", count=None))
    result = stand.call("run", "--once")
    assert result.exit_code == 0
    assert "failed to renew the Vault token" in result.stderr


@pytest.mark.parametrize(
    ("lifetime", "maximum", "before", "after"),
    [(365, 32, 183, 183), (365, 365, 182, 365), (40, 32, 33, 33), (40, 40, 31, 40)],
)
def test_a_token_with_over_32_days_and_half_of_its_lifetime_left_is_not_renewed(
    stand, real_vault, lifetime, maximum, before, after
):
    login = UserLogin(stand, real_vault, lifetime)
    login.set_days_left(before)
    login.set_max_ttl(maximum)
    assert stand.call("run", "--once").exit_code == 0
    assert login.read_days_left() == after


def test_a_renewal_that_is_denied_with_a_500_is_silent_and_the_expiry_is_notified(
    stand, real_vault, receiver
):
    login = UserLogin(stand, real_vault, days=30)
    login.set_days_left(1)
    login.set_user(token_policies=f"{login.mount},reports")
    stand.path.write_text(stand.path.read_text() + '[notify]\nto = [{ env = "NOTIFY_URL" }]\n')
    result = stand.call("run", "--once", NOTIFY_URL=receiver.url)
    assert result.exit_code == 0
    assert "renew" not in result.stderr
    assert login.read_days_left() == 1
    assert any("Vault token expires" in message["message"] for message in receiver.messages)


def count_renewals(stand, real_vault, age, renewed_after=0):
    """Count the renewals of one run, to which the token seems `age` minutes old.

    Vault's clock cannot be set, so a proxy backdates the times in the token's real lookup.
    """
    routes = []

    def backdate(request, forward):
        routes.append(request.route)
        response = forward()
        if not request.route.endswith("/lookup-self"):
            return response
        token = json.loads(response.body)["data"]
        token["ttl"] -= age * 60
        shifts = {"issue_time": age, "expire_time": age, "last_renewal": age - renewed_after}
        for name in shifts.keys() & token.keys():
            moment = datetime.fromisoformat(token[name]) - timedelta(minutes=shifts[name])
            token[name] = moment.isoformat()
        return replace(response, body=json.dumps({"data": token}).encode())

    with Proxy(real_vault.address) as proxy:
        proxy.meddle = backdate
        stand.path.write_text(stand.path.read_text().replace(real_vault.address, proxy.url))
        result = stand.call("run", "--once")
    assert result.exit_code == 0, result.output
    return routes.count("/v1/auth/token/renew-self")


@pytest.mark.parametrize(
    ("hours", "age", "renewals"), [(24, 55, 0), (24, 61, 1), (3, 13, 0), (3, 19, 1)]
)
def test_a_persons_token_is_renewed_once_an_hour_or_a_tenth_is_used(
    stand, real_vault, hours, age, renewals
):
    UserLogin(stand, real_vault, days=1, ttl=f"{hours}h")
    assert count_renewals(stand, real_vault, age) == renewals


@pytest.mark.parametrize(
    ("max_days", "increment", "renewed_after", "renewals"),
    [(1, "26h", 120, 0), (2, "26h", 120, 1), (2, "22h", 120, 1), (2, "24h", 0, 1)],
    ids=["at its maximum", "extended", "shortened", "renewed at the login"],
)
def test_a_persons_token_is_not_renewed_again_if_that_left_its_original_expiry(
    stand, real_vault, max_days, increment, renewed_after, renewals
):
    login = UserLogin(stand, real_vault, days=1)
    login.set_max_ttl(max_days)
    login.admin.auth.token.renew(login.token, increment=increment)
    assert count_renewals(stand, real_vault, 300, renewed_after) == renewals


@pytest.mark.parametrize(("age", "renewals"), [(55, 0), (61, 1)])
def test_a_periodic_token_from_a_users_login_is_renewed_once_an_hour(
    stand, real_vault, age, renewals
):
    UserLogin(stand, real_vault, days=2, token_period="24h")
    assert count_renewals(stand, real_vault, age) == renewals


def test_any_other_token_is_renewed_at_every_run(stand, real_vault):
    prepared(stand, real_vault, POLICY)
    assert count_renewals(stand, real_vault, age=1) == 1
