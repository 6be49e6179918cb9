"""A roster that cannot be written fails a run, but does not keep a leaked key in use."""

import json
from contextlib import closing

import hvac
import pytest

from rotator.core.secret_size import MAX_SECRET_BYTES
from rotator.errors import RejectedError
from rotator.sandbox.faults import Fault, FaultKind
from rotator.services.common.connection import Caller, open_runtime
from rotator.wiring.mode import Mode
from tests.support.scenarios.customers import GROUP, key_of, patch
from tests.support.scenarios.existing_keys import run
from tests.support.stand import FIELD

SUSPENDED = {"state": "suspended"}


def refuse_roster(stand, **customers):
    """Create customers, and then add another, for whom the roster has too many strings."""
    stand.write([], more=GROUP + "max_ended = 3\n")
    patch(stand, **customers)
    run(stand, "run", "--once")
    body = json.dumps({"errors": ["exceeded maximum number of strings"]})
    stand.sandbox.faults.add(
        Fault(
            kind=FaultKind.ERROR,
            method="POST",
            path="*/groups/*",
            count=None,
            status=400,
            body=body,
        )
    )
    patch(stand, new=None)


def test_a_run_does_its_other_work_and_fails_with_the_setting_s_name(stand):
    refuse_roster(stand, acme=None)
    old = key_of(stand, "acme")
    stand.write(more=GROUP)
    result = stand.call("run", "--once", "--force")
    assert result.exit_code == 1
    assert "max_request_json_strings" in result.stderr
    assert stand.served()
    assert stand.call("rotate", "customers/acme").exit_code == 2
    assert key_of(stand, "acme") == old


@pytest.mark.parametrize("stopped", [["a"], ["a", "b", "c", "d"]], ids=["accepted", "deferred"])
def test_only_customers_who_are_active_in_both_places_have_targets(stand, monkeypatch, stopped):
    refuse_roster(stand, acme=None, resumed=SUSPENDED, missing=None, **dict.fromkeys(stopped))
    entries = {"acme": {}, "new": {}, "resumed": {"state": "active"}}
    stand.sandbox.vault.write("customers", entries | dict.fromkeys(stopped, SUSPENDED))
    for name, value in stand.environment.items():
        monkeypatch.setenv(name, value)
    caller = Caller(lambda _: None)
    with open_runtime(stand.config(), Mode.LEAKED, caller, emergency=True) as runtime:
        context, (target,) = runtime.load_targets(runtime.context(), caller.warn)
        assert target.name == "customers/acme"
        assert not context.fleet.index.is_complete
        assert context.fleet.document_size.max_bytes == MAX_SECRET_BYTES
        assert context.refresh_target(target) == target
        patch(stand, acme=SUSPENDED)
        with pytest.raises(RejectedError):
            context.refresh_target(target)


def test_a_suspended_customer_s_leaked_key_is_disabled_without_a_successor(stand):
    refuse_roster(stand, by_list=None, by_command=None)
    patch(stand, by_list=SUSPENDED)
    stand.call("customer", "suspend", "by_command", "--yes")
    for name in ("by_list", "by_command"):
        stand.call("rotate", f"customers/{name}", "--compromised", "--yes")
        stand.run("leaked", "--yes", given=stand.sandbox.vault.read(f"keys/{name}")["data"][FIELD])
    assert [key["disabled"] for key in stand.issued().values()] == [True, True]


def test_a_leaked_key_is_replaced_although_the_policy_denies_the_roster(
    stand, real_vault, tmp_path
):
    folder = tmp_path.name
    text = stand.write([], vault=real_vault.address, more=GROUP).read_text()
    stand.path.write_text(text.replace("secret/", f"secret/{folder}/"))
    stand.environment["STAND_VAULT_TOKEN"] = real_vault.root_token
    run(stand, "customer", "add", "acme")
    policy = stand.document("vault-policy")
    (roster,) = (path for path in policy["path"] if "/groups/" in path)
    policy["path"][roster] = {"capabilities": ["read"]}
    admin = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    with closing(admin.adapter):
        admin.sys.create_or_update_policy(folder, policy)
        token = admin.auth.token.create(policies=[folder])["auth"]["client_token"]
        stand.environment["STAND_VAULT_TOKEN"] = token
        admin.secrets.kv.v2.create_or_update_secret(f"{folder}/customers", {"acme": {}, "new": {}})
        run(stand, "rotate", "customers/acme", "--compromised", "--yes")
        key = admin.read(f"secret/data/{folder}/keys/acme")["data"]["data"][FIELD]
    result = stand.run("leaked", "--yes", given=key)
    assert result.returncode == 0, result.stderr
    assert "permission denied" in result.stderr
    assert sorted(key["disabled"] for key in stand.issued().values()) == [False, True, True]


def test_an_emergency_that_skips_a_customer_fails_and_suggests_no_other_customer(stand):
    refuse_roster(stand, a=None, b=None)
    patch(stand, b=SUSPENDED)
    for subject, code in (("--all", 1), ("customers/b", 2)):
        result = stand.call("rotate", subject, "--compromised", "--yes")
        assert result.exit_code == code
        assert "`rotator customer suspend`" in result.stderr
        assert "did you mean" not in result.stderr


def test_a_customer_whose_lower_limit_is_deferred_is_still_active(stand):
    refuse_roster(stand, **dict.fromkeys("abcd"))
    patch(stand, **{name: {"limit": 0.5} for name in "abcd"})
    old = key_of(stand, "a")["hash"]
    run(stand, "rotate", "customers/a", "--compromised", "--yes")
    assert stand.issued()[old]["disabled"]
