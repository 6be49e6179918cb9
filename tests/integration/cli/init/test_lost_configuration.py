"""Recovering from a lost configuration file, using the state in Vault and at OpenRouter."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from rotator.config import load
from rotator.sandbox.server import Sandbox
from tests.integration.cli.init.newcomer import Newcomer

CUSTOMERS = """
[[group]]
name = "clients"
members = ["secret/clients", "secret/more"]
secret = "secret/keys/{member}/llm"
policy = "standard"
field = "KEY"
key = { limit = 5.0, limit_reset = "monthly" }

[group.plan.pro]
limit = 50.0
"""
LIMITS = {"acme": 5.0, "beta": 50.0, "gamma": 5.0, "llm": 5.0}


@pytest.fixture
def newcomer(tmp_path: Path) -> Iterator[Newcomer]:
    """A user with one application, and four customers on two lists. One customer has a plan."""
    with Sandbox(seed=7) as sandbox:
        newcomer = Newcomer(tmp_path, sandbox)
        sandbox.vault.write("apps/billing", {"KEY": newcomer.make_key(limit=50.0)})
        assert newcomer.call("secret/apps").exit_code == 0
        sandbox.vault.write("clients", {"acme": {}, "beta": {"plan": "pro"}, "gamma": {}})
        sandbox.vault.write("more", {"llm": {}})
        newcomer.file.write_text(newcomer.file.read_text() + CUSTOMERS)
        assert newcomer.rotator("run", "--once").exit_code == 0
        assert limits(newcomer) == LIMITS
        yield newcomer


def limits(newcomer: Newcomer) -> dict[str, float]:
    """Return the monthly limit of each customer's newest key."""
    return {
        key["name"].split("/")[4]: key["limit"]
        for key in sorted(newcomer.sandbox.account.all_keys(), key=lambda key: key["created_at"])
        if "/clients/" in key["name"] and key["limit_reset"] == "monthly"
    }


@pytest.mark.slow
def test_a_new_configuration_continues_with_all_customers_as_they_are(newcomer: Newcomer) -> None:
    newcomer.file.unlink()
    before = newcomer.sandbox.account.all_keys()
    result = newcomer.call()
    assert result.exit_code == 0, result.output
    assert "with 1 target and 1 group of customers" in " ".join(result.output.split())
    (group,) = load(newcomer.file).groups
    assert group.members == ("secret/clients", "secret/more")
    assert group.secret == "secret/keys/{member}/llm"
    assert (group.policy, group.names_policy) == ("on-request", True)
    assert 'change that to `policy = "standard"`' in " ".join(result.output.split())
    output = newcomer.rotator("run", "--once").output
    assert (
        "the plan pro is no longer configured, so its last settings still apply to beta: add the plan"
        in output
    )
    assert newcomer.sandbox.account.all_keys() == before
    newcomer.sandbox.vault.write("clients", {"acme": {}, "beta": {"plan": "pro"}, "new": {}})
    newcomer.rotator("run", "--once")
    for name in LIMITS:
        assert newcomer.rotator("rotate", f"clients/{name}").exit_code == 0
    assert limits(newcomer) == {**LIMITS, "new": 5.0}


@pytest.mark.slow
def test_customers_whose_group_is_missing_from_the_configuration_are_reported(
    newcomer: Newcomer,
) -> None:
    for word in ("status", "plan", "check"):
        assert "no [[group]] for" not in newcomer.rotator(word).output
    newcomer.file.write_text(newcomer.file.read_text().replace(CUSTOMERS, ""))
    for word in ("status", "plan", "check"):
        result = newcomer.rotator(word)
        assert result.exit_code == 0
        assert "The configuration has no [[group]] for clients/acme, clients/beta" in result.output
    # The new group "acme" is named like a lost customer, and its customer "clients" like the lost
    # group. Only "gamma" and "llm" have really moved to it.
    newcomer.sandbox.vault.write("partners", {"clients": {}, "gamma": {}})
    other_group = CUSTOMERS.replace('"clients"', '"acme"').replace("/clients", "/partners")
    newcomer.file.write_text(newcomer.file.read_text() + other_group)
    output = " ".join(newcomer.rotator("status").output.split())
    assert "The configuration has no [[group]] for clients/acme, clients/beta: " in output


def test_a_group_with_an_invalid_value_is_not_called_lost(newcomer):
    text = newcomer.file.read_text()
    newcomer.file.write_text(text.replace("[[group]]\n", '[[group]]\nmax_limit = "many"\n'))
    result = newcomer.rotator("status")
    assert (result.exit_code, "max_limit" in result.output) == (2, True)
    assert "no [[group]] for" not in result.output


def test_one_customers_console_limit_does_not_become_the_limit_of_a_recovered_group(newcomer):
    account, bearer = newcomer.sandbox.account, f"Bearer {newcomer.sandbox.management_key}"
    newcomer.sandbox.vault.write(
        "clients", {"acme": {}, "beta": {"plan": "pro"}, "gamma": {}, "delta": {}}
    )
    newcomer.rotator("run", "--once")
    (key,) = (key for key in account.all_keys() if "/clients/acme/" in key["name"])
    account.update_key(bearer, key["hash"], {"limit": 0.5})
    newcomer.file.unlink()
    assert newcomer.call().exit_code == 0
    assert load(newcomer.file).groups[0].key.limit == 5.0


@pytest.mark.slow
def test_a_recovered_group_with_a_lifetime_limit_gets_a_comment_and_a_warning(newcomer):
    bearer = f"Bearer {newcomer.sandbox.management_key}"
    for key in newcomer.sandbox.account.all_keys():
        if "/clients/" in key["name"]:
            newcomer.sandbox.account.update_key(bearer, key["hash"], {"limit_reset": None})
    newcomer.file.unlink()
    result = newcomer.call()
    assert "new customers of the group clients get no spending limit" in " ".join(
        result.stderr.split()
    )
    assert load(newcomer.file).groups[0].key.limit is None
    assert "# key = { limit = TOTAL" in newcomer.file.read_text()
