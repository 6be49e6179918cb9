"""Keys are named if Vault has lost their ledger, or if the policy no longer covers their target."""

from copy import deepcopy

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.scenarios.customers import GROUP, key_of, patch
from tests.support.stand import Stand

pytestmark = pytest.mark.slow


def list_unaccounted(stand: Stand) -> list[tuple[str, str, list[str]]]:
    groups = stand.document("status")["unaccounted_keys"]
    return [(group["cause"], group["target"], group["hashes"]) for group in groups]


def rotate_and_drop_search(stand: Stand) -> tuple[str, str]:
    """Return the old and the served key of a target that has left the configuration."""
    stand.write(["billing-api", "search"])
    stand.call("run", "--once")
    old = stand.served("search")
    stand.call("rotate", "search")
    stand.write()
    return old, stand.served("search")


def test_a_customer_who_is_newer_than_a_restored_snapshot_is_named(stand: Stand) -> None:
    stand.write([], more=GROUP)
    patch(stand, acme={})
    stand.call("run", "--once")
    snapshot = deepcopy(stand.sandbox.vault.secrets)
    stand.call("customer", "add", "newcomer")
    key = key_of(stand, "newcomer")["hash"]
    stand.sandbox.vault.secrets = snapshot
    assert list_unaccounted(stand) == [("ledger_missing", "customers/newcomer", [key])]
    assert stand.call("customer", "add", "newcomer").exit_code == 0
    stand.call("run", "--once")
    assert list_unaccounted(stand) == []


def test_a_ledger_that_an_earlier_policy_hides_is_not_called_missing(stand: Stand) -> None:
    keys = sorted(rotate_and_drop_search(stand))
    assert list_unaccounted(stand) == []
    stand.environment["STAND_VAULT_TOKEN"] = stand.least_token(sees_others=False)
    assert list_unaccounted(stand) == [("ledger_unreadable", "search", keys)]
    assert '\npath "secret/data/rotator/targets/search"' in stand.call("status").stdout
    emergency = stand.call("rotate", "billing-api", "--compromised")
    assert emergency.exit_code == 0
    assert f"{keys[1][:12]}: enabled and created for search" in emergency.stderr
    assert "keys disable" not in emergency.stderr, "one of these keys is still served"
    assert all(map(stand.sandbox.account.works, keys))


def test_revoking_a_target_without_its_lines_gives_advice_that_works(stand: Stand) -> None:
    old, served = rotate_and_drop_search(stand)
    stand.environment["STAND_VAULT_TOKEN"] = stand.least_token(sees_others=True)
    assert list_unaccounted(stand) == [("policy_incomplete", "search", [old])]
    refused = stand.call("remove", "search", "--revoke", "--yes")
    assert refused.exit_code == 1
    assert '`path "secret/data/apps/search"' in refused.stderr
    assert stand.call("keys", "disable", served[:12], "--yes").exit_code == 0
    assert not stand.sandbox.account.works(served)


def test_a_monitoring_token_is_not_advised_to_read_keys(stand: Stand) -> None:
    rotate_and_drop_search(stand)
    rules = stand.document("vault-policy", "--read-only")["path"]
    vault = stand.sandbox.vault
    vault.add_policy("monitor", {path: {*rule["capabilities"]} for path, rule in rules.items()})
    stand.environment["STAND_VAULT_TOKEN"] = vault.add_token(("default", "monitor"))
    output = stand.call("status").stdout
    assert 'path "secret/metadata/apps/search" { capabilities = ["read"] }' in output
    assert "secret/data/apps" not in output
    assert '"update"' not in output


def test_a_policy_without_the_rules_for_all_ledgers_stays_quiet(stand: Stand) -> None:
    stand.make_key("unmanaged")
    stand.environment["STAND_VAULT_TOKEN"] = stand.least_token(sees_others=False)
    stand.call("run", "--once")
    assert "naccounted" not in stand.call("status").output
    checks = stand.document("check")["checks"]
    rights = [check["detail"] for check in checks if check["name"].startswith("Vault rights")]
    assert rights == ["all required capabilities on 6 paths"]


def test_a_denied_listing_of_ledgers_is_reported_if_it_can_hide_a_key(stand: Stand) -> None:
    stand.environment["STAND_VAULT_TOKEN"] = stand.least_token(sees_others=False)
    stand.call("run", "--once")
    assert stand.document("status")["unaccounted_errors"] == []
    stand.make_key("possibly imported by a removed target")
    (gap,) = stand.document("status")["unaccounted_errors"]
    assert "rotator vault-policy" in gap
    emergency = stand.call("rotate", "billing-api", "--compromised")
    assert emergency.exit_code == 0
    assert gap in emergency.stderr


def test_an_unreadable_customer_list_does_not_fail_a_finished_revocation(
    stand, monkeypatch
) -> None:
    stand.write(["billing-api", "search"], more=GROUP)
    patch(stand, acme={})
    stand.call("run", "--once")
    key = stand.served("search")
    outage = Fault(kind=FaultKind.ERROR, path="*/rotator/groups/*", count=None)
    monkeypatch.setattr(  # the last step before the search
        "rotator.services.remove.workflow.warn_about_propagation",
        lambda *_: stand.sandbox.faults.add(outage),
    )
    result = stand.call("remove", "search", "--revoke", "--yes")
    assert not stand.sandbox.account.works(key), result.output
    assert result.exit_code == 0, result.output
