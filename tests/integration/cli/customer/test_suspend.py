"""`rotator customer suspend` disables each customer's keys even if other things are broken."""

import re
from typing import Any

import httpx
import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.scenarios.customers import GROUP, key_of, patch
from tests.support.scenarios.existing_keys import import_rows, make_key, record_of, run
from tests.support.stand import CALM, Stand

GROUP_WITH_TWO_LISTS = GROUP.replace('"secret/customers"', '["secret/one", "secret/two"]')


def keys_disabled(stand: Stand, *names: str) -> list[bool]:
    """Return whether the key of each customer is disabled."""
    return [(key_of(stand, name) or {})["disabled"] for name in names]


def suspensions(stand: Stand) -> list[str]:
    return [
        event["target"]
        for event in stand.events()
        if event["event"] == "operator.command" and "suspended" in event["detail"]
    ]


def broken(path: str, **how: Any) -> Fault:
    how = {"kind": FaultKind.ERROR, "method": "POST", "count": None} | how
    return Fault(api="vault", path=path, **how)


@pytest.fixture
def customers(stand: Stand) -> Stand:
    stand.write([], policy=CALM, more=GROUP)
    patch(stand, acme={}, beta={})
    assert stand.call("run", "--once").exit_code == 0
    return stand


@pytest.mark.slow
def test_an_unwritable_customer_list_does_not_block_any_suspension(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP_WITH_TWO_LISTS)
    stand.sandbox.vault.write("one", {"acme": {}, "gamma": {}})
    stand.sandbox.vault.write("two", {"beta": {"state": "active"}})
    assert stand.call("run", "--once").exit_code == 0
    fault = stand.sandbox.faults.add(broken("/v1/secret/data/two"))
    result = stand.call("customer", "suspend", "acme", "beta")
    assert result.exit_code == 3, result.output
    assert "customers/acme is suspended: all its keys are disabled" in result.stdout
    assert "customers/beta: all its keys are disabled and stay disabled" in result.output
    assert "write secret/two" in result.output
    assert keys_disabled(stand, "acme", "beta", "gamma") == [True, True, False]
    assert stand.sandbox.vault.read("one")["data"]["acme"] == {"state": "suspended"}
    assert stand.sandbox.faults.hits(fault)
    stand.sandbox.faults.clear()
    stand.call("run", "--once")
    assert keys_disabled(stand, "acme", "beta", "gamma") == [True, True, False]
    assert "suspended it manually" in stand.call("status", "customers/beta").stdout
    assert "customers/beta is suspended" in stand.call("check", "customers/beta").output
    listed = {
        customer["name"]: customer["state"]
        for customer in stand.document("customer", "list")["members"]
    }
    assert listed == {"acme": "suspended", "beta": "suspended", "gamma": "active"}
    assert sorted(suspensions(stand)) == ["customers/acme", "customers/beta"]
    assert stand.call("customer", "resume", "beta").exit_code == 0
    assert keys_disabled(stand, "beta") == [False]


def test_a_full_customer_list_does_not_prevent_disabling_the_keys(customers: Stand) -> None:
    full = {"acme": {}, "beta": {}, "x": {"note": ""}}
    customers.sandbox.vault.write("customers", full)
    fault = broken("/v1/secret/data/customers", status=413, body='{"errors": ["too large"]}')
    customers.sandbox.faults.add(fault)
    result = customers.call("customer", "suspend", "acme")
    assert result.exit_code == 3, result.output
    assert "Fix that, then run the command again" in result.output
    assert keys_disabled(customers, "acme", "beta") == [True, False]


def test_settings_nested_too_deeply_stop_no_suspension(customers: Stand) -> None:
    # Too deep for a recursive comparison, but not for the sandbox, even under a coverage tracer.
    data = '{"data": {"beta": {}, "acme": {"a": ' + '{"a": ' * 450 + "1" + "}" * 453
    vault, token = customers.sandbox.vault_url, customers.sandbox.vault_token
    written = httpx.post(
        f"{vault}/v1/secret/data/customers", headers={"X-Vault-Token": token}, content=data
    )
    assert written.status_code == 200, written.text
    cut = broken("/v1/secret/data/customers", kind=FaultKind.CUT, effect=True, count=1)
    number = customers.sandbox.faults.add(cut)
    result = customers.call("customer", "suspend", "beta")
    assert result.exit_code == 0, result.output
    assert customers.sandbox.faults.hits(number)
    assert keys_disabled(customers, "acme", "beta") == [False, True]


@pytest.mark.parametrize("away", ["sealed", "ledger"])
@pytest.mark.usefixtures("instant_sleep")
def test_without_vault_the_key_is_found_by_its_name(customers: Stand, away: str) -> None:
    if away == "sealed":
        customers.sandbox.vault.sealed = True
    else:
        customers.sandbox.faults.add(broken("/v1/secret/data/rotator/targets/*"))
    result = customers.call("customer", "suspend", "acme", "--timeout", "4s")
    customers.sandbox.vault.sealed = False
    assert keys_disabled(customers, "acme", "beta") == [True, False]
    assert suspensions(customers) == ["customers/acme"]
    assert "its keys are disabled" in result.output
    # One record is enough: if the ledger write fails, the customer list has the suspension.
    assert result.exit_code == (3 if away == "sealed" else 0), result.output
    customers.sandbox.faults.clear()
    customers.call("run", "--once")
    assert keys_disabled(customers, "acme", "beta") == [True, False]


@pytest.mark.slow
def test_a_customer_suspended_while_vault_was_sealed_can_be_resumed(customers: Stand) -> None:
    customers.sandbox.vault.sealed = True
    customers.call("customer", "suspend", "acme", "--timeout", "1s")
    customers.sandbox.vault.sealed = False
    customers.call("run", "--once")
    for command in ("suspend", "resume"):
        result = customers.call("customer", command, "acme")
        assert result.exit_code == 0, result.output
    assert keys_disabled(customers, "acme", "beta") == [False, False]


@pytest.mark.parametrize(("is_rotated", "exit_code"), [(False, 1), (True, 3)])
def test_a_suspension_without_vault_says_that_an_imported_key_still_works(
    stand: Stand, is_rotated: bool, exit_code: int
) -> None:
    stand.write([], policy=CALM, more=GROUP)
    key = make_key(stand)
    import_rows(stand, f"acme,{key},")
    run(stand, "run", "--once")
    if is_rotated:
        run(stand, "rotate", "acme")
    stand.sandbox.vault.sealed = True
    result = stand.call("customer", "suspend", "acme", "--timeout", "1s")
    assert result.exit_code == exit_code, result.output
    assert not record_of(stand, key)["disabled"]
    assert "such as an imported key, may still work" in result.output


def test_a_live_claim_of_another_process_does_not_keep_a_key_enabled(customers: Stand) -> None:
    path, vault = "rotator/targets/customers/acme", customers.sandbox.vault
    claim = {
        "kind": "fence", "op": "0" * 16, "holder": "other", "started_at": "2026-01-01T00:00:00Z",
        "timeout": 600.0, "reason": "orphaned", "base_version": 1, "base_created_time": None,
    }  # fmt: skip
    vault.write(path, {**vault.read(path)["data"], "claim": claim})
    result = customers.call("customer", "suspend", "acme", "--timeout", "5s")
    assert result.exit_code == 3, result.output
    assert "its keys are disabled, and stay disabled" in result.output
    assert keys_disabled(customers, "acme", "beta") == [True, False]
    assert vault.read("customers")["data"]["acme"] == {"state": "suspended"}


def test_a_name_that_is_in_no_list_and_on_no_key_is_rejected(customers: Stand) -> None:
    assert "did you mean acme?" in customers.call("customer", "suspend", "acmee").output
    customers.sandbox.vault.sealed = True
    result = customers.call("customer", "suspend", "acmee", "--timeout", "1s")
    assert result.exit_code == 1
    assert "no key with this name was found" in result.output


def test_a_failed_change_is_not_audited_as_an_operator_command(customers: Stand) -> None:
    customers.sandbox.faults.add(broken("/v1/secret/data/customers"))
    result = customers.call("customer", "end", "acme", "--timeout", "1s")
    assert result.exit_code == 1, result.output
    assert keys_disabled(customers, "acme") == [False]
    assert not [event for event in customers.events() if event["event"] == "operator.command"]


def test_a_customer_reactivated_before_the_next_reconcile_gets_access_back(
    customers: Stand,
) -> None:
    assert customers.call("customer", "suspend", "acme").exit_code == 0
    assert "1 suspended" in customers.call("status").stdout
    patch(customers, acme={"state": "active"})
    assert customers.call("run", "--once").exit_code == 0
    assert keys_disabled(customers, "acme") == [False]


@pytest.mark.slow
def test_a_locked_suspension_overrides_the_customer_list(
    customers: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert customers.call("customer", "suspend", "acme", "--lock").exit_code == 0
    patch(customers, acme={"state": "active"})
    customers.call("run", "--once")
    assert keys_disabled(customers, "acme", "beta") == [True, False]
    output = customers.call("status", "customers/acme").output
    assert "suspended it with a lock" in " ".join(output.split())
    assert "1 active, 1 suspended" in customers.call("status").stdout
    monkeypatch.setattr("rotator.services.status.customers.MAX_CUSTOMER_LOOKUPS", 1)
    assert "1 active, 1 suspended" in customers.call("status").stdout, "also of many"
    assert customers.call("customer", "resume", "acme").exit_code == 0
    assert keys_disabled(customers, "acme") == [False]


def test_status_and_check_say_what_they_skip_in_a_large_group(
    customers: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    def skipped() -> list[dict[str, Any]]:
        checks = customers.document("check")["checks"]
        return [check for check in checks if "pasted" in check["detail"]]

    assert not skipped()
    monkeypatch.setattr("rotator.services.status.customers.MAX_CUSTOMER_LOOKUPS", 1)
    (check,) = skipped()
    assert (check["ok"], check["warning"]) == (True, False)  # `--strict` must still pass
    assert "`rotator status --all`" in check["hint"]
    status = customers.call("status")
    assert status.exit_code == 0
    assert re.search("secrets were not read.*`rotator status --all`", status.stdout)
    assert not customers.document("status")["groups"][0]["secrets_read"]
    assert customers.document("status", "--all")["groups"][0]["secrets_read"]
    assert "pasted" not in customers.call("status", "--all").stdout


@pytest.mark.parametrize(
    ("state", "kept"),
    [("active until 2020-01-07 then ended",) * 2, ("ended until 2099-01-07 then active", "ended")],
)
def test_a_suspension_keeps_a_past_end_and_still_locks(customers, state, kept):
    patch(customers, acme={"state": state})
    run(customers, "run", "--once")
    run(customers, "customer", "suspend", "acme", "--lock")
    assert customers.sandbox.vault.read("customers")["data"]["acme"]["state"] == kept
    assert "state=ended lock=yes" in run(customers, "history", "acme")
    assert "reopened the access of acme" in run(customers, "customer", "resume", "acme")

    run(customers, "customer", "end", "acme")
    run(customers, "customer", "suspend", "acme", "--lock")
    patch(customers, acme={"state": "active"})
    run(customers, "run", "--once", code=None)
    assert keys_disabled(customers, "acme") == [True]


@pytest.mark.table
@pytest.mark.parametrize("options", [(), ("--json",)])
def test_lifting_a_lock_says_that_it_reopens_an_ended_customer(customers, options):
    run(customers, "customer", "suspend", "acme", "beta", "--lock")
    patch(customers, acme={"state": "suspended until 2020-01-07 then ended"})
    run(customers, "run", "--once")
    assert "also reopens" in run(customers, "status", "acme")
    assert "also reopens" not in run(customers, "status", "beta")

    warning = " ".join(
        customers.call("customer", "resume", "acme", "beta", *options).stderr.split()
    )
    assert "reopened the access of acme, which had ended" in warning
    assert "customer end customers/acme`" in warning
    assert keys_disabled(customers, "acme", "beta") == [False, False]
    run(customers, "customer", "end", "customers/acme")
    assert keys_disabled(customers, "acme", "beta") == [True, False]
