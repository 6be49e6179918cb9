"""`rotator add` with a Vault secret that has no key, as for a new service."""

import os
import re

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.docs.documented_commands import confirm_at_a_terminal
from tests.support.docs.manual_edits import apply_printed_edit
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import run
from tests.support.stand import FIELD, Stand

SHOP = "secret/apps/shop"
CREATE = ("--create", "--yes")


@pytest.fixture(autouse=True)
def _installation(stand: Stand) -> None:
    stand.write(more=GROUP)
    run(stand, "run", "--once")


def read_limit(stand: Stand) -> tuple[float | None, str | None]:
    key = stand.issued()[stand.served("shop")]
    assert stand.sandbox.account.works(key["hash"])
    return key["limit"], key["limit_reset"]


def list_names(stand: Stand) -> list[str]:
    return [target.name for target in stand.config().targets[1:]]


def refuse(stand: Stand, *arguments: str, code: int = 2, stdin: str | None = None) -> str:
    before = stand.state(), stand.path.read_text()
    output = run(stand, "add", *arguments, code=code, stdin=stdin)
    assert (stand.state(), stand.path.read_text()) == before
    return output


def test_a_terminal_is_asked_and_the_first_key_has_the_limit(stand, monkeypatch):
    yes = confirm_at_a_terminal(monkeypatch)
    assert "does not exist yet" in refuse(stand, SHOP, code=1, stdin="n\n")
    assert "add --create" in refuse(stand, SHOP, "--yes")

    output = run(stand, "add", SHOP, "--limit", "50/month", stdin=yes)

    first = stand.served("shop")
    assert f"shop: created the key {first[:12]}" in output
    assert read_limit(stand) == (50, "monthly")
    assert "already configured" in run(stand, "add", SHOP, "--limit", "50/month", *CREATE)
    run(stand, "run", "--once")
    assert (stand.served("shop"), len(stand.issued())) == (first, 2)


def test_a_script_needs_both_options_and_the_other_fields_are_kept(stand):
    fields = {"DB_PASSWORD": "keep me", "PORT": 5432, "NESTED": {"a": [1]}}
    stand.sandbox.vault.write("apps/shop", fields)
    assert "add --create" in refuse(stand, SHOP, "--yes")
    assert "add --yes" in refuse(stand, SHOP, "--create")

    output = run(stand, "add", SHOP, *CREATE)

    assert "exists, but has no key" in output
    assert "without a spending limit" in output
    assert stand.sandbox.vault.read("apps/shop")["data"] == {**fields, FIELD: stand.value("shop")}
    assert read_limit(stand) == (None, None)


def test_each_of_several_secrets_gets_its_own_target_and_an_existing_key_stays(stand):
    stand.put(existing := stand.make_key(), "bot")
    run(stand, "add", SHOP, "secret/apps/eu/shop", "secret/apps/bot", *CREATE)
    assert list_names(stand) == ["shop", "shop-2", "bot"]
    assert stand.value("bot") == existing
    assert len({stand.value("shop"), stand.value("eu/shop"), existing}) == 3


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({FIELD: "another provider's key"}, "has other text"),
        ({"LLM_KEY": f"sk-or-v1-{'ab' * 32}"}, "no key that rotator can manage"),
    ],
)
def test_a_secret_with_other_text_or_another_account_s_key_is_refused(stand, fields, message):
    stand.sandbox.vault.write("apps/shop", fields)
    assert message in refuse(stand, SHOP, *CREATE)


def test_a_deleted_secret_is_refused(stand):
    stand.sandbox.vault.write("apps/shop", {"DB_PASSWORD": "keep me"})
    stand.sandbox.vault.delete("apps/shop")
    assert f"`vault kv undelete -versions=1 {SHOP}`" in refuse(stand, SHOP, *CREATE)


@pytest.mark.parametrize("may_read", [True, False])
def test_a_stray_data_segment_is_refused(stand, may_read):
    if not may_read:
        stand.environment["STAND_VAULT_TOKEN"] = stand.least_token()
    assert f"`rotator add {SHOP}`" in refuse(stand, "secret/data/apps/shop", *CREATE)


@pytest.mark.parametrize("path", ["secret/customers", "secret/keys/acme", "secret/rotator/shop"])
def test_a_path_of_a_group_or_of_the_state_is_refused(stand, path):
    refuse(stand, path, *CREATE)


def test_a_target_that_has_lost_its_key_is_left_to_its_own_recovery(stand):
    stand.sandbox.vault.write("apps/billing-api", {"DB_PASSWORD": "keep me"})
    output = refuse(stand, "secret/apps/billing-api", *CREATE)
    assert "`rotator status billing-api`" in output


def test_create_is_refused_for_anything_but_a_secret(stand):
    assert "--create is for a Vault secret" in refuse(stand, "--name=ci", "--push=cat", *CREATE)


@pytest.mark.parametrize("may_list_ledgers", [True, False])
def test_nothing_is_inherited_from_a_removed_target(stand, may_list_ledgers):
    run(stand, "add", SHOP, "--limit", "5/day", *CREATE)
    run(stand, "rotate", "shop")
    former_keys = set(stand.issued())
    run(stand, "hold", "shop", "--why", "freeze")
    run(stand, "remove", "shop", "--yes")
    stand.sandbox.vault.write("apps/shop", {"DB_PASSWORD": "keep me"})
    if not may_list_ledgers:
        listing = "*/metadata/rotator/targets*"
        denial = Fault(kind=FaultKind.ERROR, api="vault", path=listing, status=403, count=None)
        stand.sandbox.faults.add(denial)
    assert "has or had the name shop" in refuse(stand, SHOP, "--name", "shop", *CREATE)

    run(stand, "add", SHOP, *CREATE)
    run(stand, "run", "--once")

    assert list_names(stand) == ["shop-2"]
    assert read_limit(stand) == (None, None)
    (status,) = stand.document("status", "shop-2")["targets"]
    assert (status["state"], status["hold"], status["retiring"]) == ("ok", None, [])
    assert all(map(stand.sandbox.account.works, former_keys))


def test_after_a_failure_the_same_command_continues_under_the_same_name(stand):
    text = stand.path.read_text()
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, method="POST", path="*/keys", status=400, count=None)
    )
    assert "cannot create the first key" in run(stand, "add", SHOP, *CREATE, code=1)
    assert stand.path.read_text() == text
    stand.sandbox.faults.clear()

    run(stand, "add", SHOP, *CREATE)

    assert list_names(stand) == ["shop"]
    assert read_limit(stand) == (None, None)


@pytest.mark.organization
def test_the_advice_for_required_tags_leads_to_a_first_key(stand):
    stand.sandbox.account.required_tag_keys = {"team"}
    arguments = ("add", SHOP, "--field", "LLM_KEY", "--limit", "7/week", *CREATE)
    rejected = " ".join(run(stand, *arguments, code=1).split())
    assert "--replaces" not in rejected
    table = "\n".join(re.findall(r"`([\w.]+ = .+?)`", rejected)).replace("TAG", "team")
    stand.path.write_text(f"{stand.path.read_text()}\n[[target]]\n{table}\n")

    run(stand, *arguments)

    assert list_names(stand) == ["shop"]
    assert list(stand.sandbox.vault.read("apps/shop")["data"]) == ["LLM_KEY"]
    (key,) = (key for key in stand.issued().values() if "/shop/" in key["name"])
    assert (key["tags"], key["limit"]) == ([{"key": "team", "value": "VALUE"}], 7)


@pytest.mark.parametrize("finisher", [("run", "--once"), ("add", SHOP, *CREATE)])
def test_the_operator_s_login_writes_nothing_and_the_key_follows_the_policy(stand, finisher):
    stand.environment["STAND_VAULT_TOKEN"] = stand.least_token()
    login = {"VAULT_ADDR": stand.sandbox.vault_url, "VAULT_TOKEN": stand.sandbox.vault_token}
    before = stand.state()
    for _ in range(2):  # The repetition prints the lines again.
        added = stand.call("add", SHOP, "--limit", "7/week", *CREATE, **login)
        assert (added.exit_code, stand.state()) == (0, before), added.output
        assert len(re.findall(r'(?m)^ *path "', added.stdout)) == 3
        assert "Otherwise, create the first key" in added.stdout

    stand.environment["STAND_VAULT_TOKEN"] = stand.least_token()
    run(stand, *finisher)

    assert list_names(stand) == ["shop"]
    assert read_limit(stand) == (7, "weekly")


def test_a_read_only_configuration_gets_its_edit_first_and_then_the_key(stand, monkeypatch):
    access = os.access
    monkeypatch.setattr(
        os, "access", lambda path, mode, **more: path != stand.path and access(path, mode, **more)
    )
    before = stand.state()
    refused = stand.call("add", SHOP, "--limit", "7/week", *CREATE)
    assert (refused.exit_code, stand.state()) == (2, before)
    assert "then repeat this command" in refused.output

    stand.path.write_text(apply_printed_edit(stand.path.read_text(), refused.stdout))
    run(stand, "add", SHOP, "--limit", "7/week", *CREATE)

    assert read_limit(stand) == (7, "weekly")
