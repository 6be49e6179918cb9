"""A wrong `field` or `secret` is noticed, and the advice ends in a healthy target."""

import os
import re
import shlex
import subprocess

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from rotator.secret import Secret
from tests.integration.cli.vault.harness import prepared
from tests.support.stand import CALM, FIELD, QUICK

NAME = "billing-api"
PATH = f"apps/{NAME}"
STATUS = ("status", NAME)
LOOKUPS = (("plan",), ("check", "--strict"), STATUS)
EMERGENCY = ("rotate", NAME, "--compromised")
NOTE = f"in the field api_key of {NAME}"


def succeed(stand, *words, **environment):
    result = stand.call(*words, **environment)
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


def edit(stand, old, new):
    assert old in stand.path.read_text()
    stand.path.write_text(stand.path.read_text().replace(old, new))


def put_in_other_field(stand):
    key = stand.make_key()
    stand.sandbox.vault.write(PATH, {"api_key": key})
    return Secret(key).sha256()


def list_working_keys(stand):
    return {key_hash for key_hash, key in stand.issued().items() if not key["disabled"]}


@pytest.mark.parametrize("has_run", [False, True])
def test_the_advice_ends_in_a_healthy_target_under_the_least_privilege_policy(
    stand, real_vault, vault_binary, has_run
):
    admin, prefix = prepared(stand, real_vault)
    edit(stand, QUICK, CALM)
    admin.sys.create_or_update_policy(prefix, stand.call("vault-policy").stdout)
    token = admin.auth.token.create(policies=[prefix], no_parent=True, period="24h")
    stand.environment["STAND_VAULT_TOKEN"] = token["auth"]["client_token"]
    fields = {"api_key": stand.make_key(), "password": "unrelated"}
    admin.secrets.kv.v2.create_or_update_secret(f"{prefix}/{PATH}", fields)
    if has_run:
        succeed(stand, "run", "--once")
        assert NOTE in succeed(stand, *EMERGENCY)
    for words in LOOKUPS:
        output = succeed(stand, *words)
        assert NOTE in output
        assert fields["api_key"] not in output

    setting, *commands = re.findall(r"`(.+?)`", output.partition("If they read only")[2])
    edit(stand, f'field = "{FIELD}"', setting)
    for program, *words in map(shlex.split, commands):
        if program == "rotator":
            # Until it is retired, the former key needs attention.
            assert stand.call(*words).exit_code == (3 if "run" in words else 0)
        else:
            login = {"VAULT_ADDR": real_vault.address, "VAULT_TOKEN": real_vault.root_token}
            subprocess.run([vault_binary, *words], env={**os.environ, **login}, check=True)
    succeed(stand, "run", "--once")

    for words in LOOKUPS:
        assert "in the field" not in succeed(stand, *words)
    assert list_working_keys(stand) == {Secret(fields["api_key"]).sha256()}
    assert admin.read(f"secret/data/{prefix}/{PATH}")["data"]["data"] == fields
    admin.adapter.close()


def test_the_advice_spares_the_real_key_if_it_is_rotated_as_soon_as_it_is_adopted(stand):
    real = put_in_other_field(stand)
    succeed(stand, "run", "--once")
    (retire,) = re.findall(r"`rotator (retire .+?)`", succeed(stand, *STATUS))
    edit(stand, FIELD, "api_key")
    stand.call("rotate", NAME)
    stand.sandbox.vault.write(PATH, {"api_key": stand.sandbox.vault.read(PATH)["data"]["api_key"]})
    succeed(stand, *retire.split())
    assert real in list_working_keys(stand)


def test_a_second_target_ends_the_note_before_it_has_adopted_the_key(stand):
    put_in_other_field(stand)
    stand.write(more=f'[[target]]\nname = "second"\nsecret = "secret/{PATH}"\nfield = "api_key"\n')
    assert NOTE not in succeed(stand, *STATUS)


def test_only_a_working_key_of_the_account_that_no_target_manages_is_named(stand):
    stand.write([NAME, "search"])
    succeed(stand, "rotate", "search")
    own, disabled, unmanaged = (stand.make_key() for _ in range(3))
    stand.sandbox.account.set_disabled(Secret(disabled).sha256(), disabled=True)
    fields = {
        FIELD: own,
        "copy": own,
        "disabled": disabled,
        "shared": stand.value("search"),
        "other_account": f"sk-or-v1-{'0' * 64}",
        "management": stand.sandbox.management_key,
        "nested": {"key": unmanaged},
        "empty": "",
        "password": "unrelated",
    }
    stand.sandbox.vault.write(PATH, fields)
    stand.sandbox.calls.reset()
    (group,) = stand.document(*STATUS)["unaccounted_keys"]
    assert not stand.sandbox.calls.count("openrouter", path=f"*{Secret('unrelated').sha256()}")
    assert group["hashes"] == [Secret(unmanaged).sha256()]
    assert (group["cause"], group["detail"]) == ("in_secret", "nested")


def test_a_routine_rotation_does_not_look_up_the_other_key(stand):
    real = put_in_other_field(stand)
    succeed(stand, "run", "--once")
    stand.sandbox.calls.reset()
    succeed(stand, "rotate", NAME)
    assert not stand.sandbox.calls.count("openrouter", path=f"*/keys/{real}")


def test_a_field_with_several_keys_must_be_split_first(stand):
    stand.sandbox.vault.write(PATH, {"api_key": [stand.make_key(), stand.make_key()]})
    output = succeed(stand, "plan")
    assert "a field of its own" in output
    assert "`field =" not in output


def test_a_failed_lookup_is_ignored_only_in_an_emergency(stand, instant_sleep):
    real = put_in_other_field(stand)
    succeed(stand, "run", "--once")
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, path=f"*/keys/{real}", count=None))
    assert "incomplete" in succeed(stand, *STATUS)
    assert "incomplete" not in succeed(stand, *EMERGENCY)
    assert list_working_keys(stand) == {real, stand.served()}


def test_a_token_that_may_not_read_values_gets_no_complaint(stand):
    put_in_other_field(stand)
    succeed(stand, "run", "--once")
    rules = stand.document("vault-policy", "--read-only")["path"]
    vault = stand.sandbox.vault
    vault.add_policy("monitor", {path: set(rule["capabilities"]) for path, rule in rules.items()})
    stand.sandbox.calls.reset()
    for words in (("plan",), STATUS):
        output = succeed(stand, *words, STAND_VAULT_TOKEN=vault.add_token(("monitor",)))
        assert "unaccounted" not in output.lower()
    assert not stand.sandbox.calls.count("vault", path=f"*/data/{PATH}")


@pytest.mark.parametrize("status", [403, 500])
def test_the_secret_is_not_read_if_the_capabilities_are_unknown(stand, status, instant_sleep):
    put_in_other_field(stand)
    succeed(stand, "run", "--once")
    faults = stand.sandbox.faults
    faults.add(Fault(kind=FaultKind.ERROR, status=status, path="*/capabilities-self", count=None))
    stand.sandbox.calls.reset()
    assert "unaccounted" not in succeed(stand, *STATUS).lower()
    assert not stand.sandbox.calls.count("vault", path=f"*/data/{PATH}")


def test_a_denied_lookup_of_capabilities_causes_no_second_login(stand, instant_sleep):
    succeed(stand, "run", "--once")
    role_id, secret_id = stand.sandbox.vault.add_approle(("root",))
    auth = (
        'auth = { method = "approle", role_id = { env = "ROLE" }, secret_id = { env = "SECRET" } }'
    )
    stand.path.write_text(re.sub(r"(?m)^auth = .*", auth, stand.path.read_text()))
    denial = Fault(kind=FaultKind.ERROR, status=403, path="*/capabilities-self", count=None)
    stand.sandbox.faults.add(denial)
    succeed(stand, *STATUS, ROLE=role_id, SECRET=secret_id)
    assert stand.sandbox.calls.count("vault", path="*/login") == 1


@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize("command", ["plan", "check"])
def test_a_missing_secret_is_told_from_a_missing_field(stand, command, has_moved):
    if has_moved:
        succeed(stand, "run", "--once")
    edit(stand, PATH, "apps/typo")
    assert "secret secret/apps/typo does not exist" in stand.call(command).output
    stand.sandbox.vault.write("apps/typo", {"password": "unrelated"})
    assert f"exists, but its field {FIELD} is missing" in stand.call(command).output
    stand.put(stand.make_key(), "typo")
    assert "secret secret/apps/typo" not in stand.call(command).output


@pytest.mark.parametrize("options", [(), ("--force",)])
def test_the_run_that_creates_the_first_key_names_the_other_field_once(stand, options):
    put_in_other_field(stand)
    output = succeed(stand, "run", "--once", *options)
    assert output.count(NOTE) == 1
    assert f"{NAME}: ok, created the first key" in output
    output = succeed(stand, "run", "--once", "--force")
    assert NOTE not in output
    assert f"{NAME}: ok, rotated" in output


@pytest.mark.usefixtures("instant_sleep")
def test_a_failed_search_does_not_fail_the_first_run(stand):
    other = put_in_other_field(stand)
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, path=f"*/keys/{other}", count=None))
    assert "ok, created the first key" in succeed(stand, "run", "--once")


@pytest.mark.usefixtures("fixed_date")
def test_plain_status_names_the_other_field_until_the_served_key_has_spent(stand):
    put_in_other_field(stand)
    succeed(stand, "run", "--once")
    assert NOTE in succeed(stand, "status")
    stand.sandbox.account.spend(stand.served(), 1.0)
    assert NOTE not in succeed(stand, "status")


def test_plain_status_searches_a_limited_number_of_secrets(stand, monkeypatch):
    monkeypatch.setattr("rotator.services.status.query._MAX_SEARCHED_SECRETS", 2)
    stand.write(names=("a", "b", "c"))
    succeed(stand, "run", "--once")
    stand.sandbox.calls.reset()
    succeed(stand, "status")
    assert stand.sandbox.calls.count("vault", "GET", "/v1/secret/data/apps/*") == 2
