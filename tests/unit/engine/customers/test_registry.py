"""The customer registry loses no change to a customer list, and one group never blocks another."""

import threading
from copy import replace
from datetime import timedelta

import pytest

from rotator.core.customers.settings import LimitIncrease
from rotator.core.target import AccessState, KeySettings, RotationPolicy, SafetyThreshold
from rotator.engine.customers.registry import CustomerRegistry, CustomerValidationError
from rotator.engine.customers.store import roster_document_name
from rotator.errors import ServiceError
from tests.support.fakes.faults import Faults, Kind, nth
from tests.support.fakes.vault import FakeLedgers, FakeSecrets
from tests.unit.engine.customers.builders import by_name, group, vault_and_context


def test_refreshing_one_customer_does_not_hide_a_change_to_another_from_the_next_sync() -> None:
    (vault, context), groups = vault_and_context(), CustomerRegistry([group("shop")], writable=True)
    vault.put("secret/shop", {"first": {}, "second": {}})
    assert groups.sync(context)
    assert not groups.sync(context)
    vault.put("secret/shop", {"first": {}, "second": {"state": "suspended"}})
    groups.refresh_target(context, by_name(groups)["shop/first"])
    assert groups.sync(context)
    assert by_name(groups)["shop/second"].access is AccessState.SUSPENDED
    assert not groups.sync(context)


def test_an_unreadable_group_does_not_block_other_groups() -> None:
    (vault, context), broken, shop = vault_and_context(), group("broken"), group("shop")
    groups = CustomerRegistry([broken, shop], writable=True)
    for group_name in ("broken", "shop"):
        vault.put(f"secret/{group_name}", {"acme": {}})
    groups.sync(context)
    name = roster_document_name(broken, "secret/broken")
    context.ledgers.write(name, {"schema": 99}, context.ledgers.read(name).version)
    for group_name in ("broken", "shop"):
        vault.put(f"secret/{group_name}", {"acme": {"state": "suspended"}})
    with pytest.raises(ServiceError, match="a newer rotator wrote it"):
        groups.sync(context)
    access_by_name = {
        configured_target.name: configured_target.access for configured_target in groups.targets()
    }
    assert access_by_name == {"broken/acme": AccessState.ACTIVE, "shop/acme": AccessState.SUSPENDED}
    target = by_name(groups)["shop/acme"]
    assert groups.refresh_target(context, target) == target


def test_a_customer_who_moved_to_another_list_gets_the_settings_from_that_list() -> None:
    (vault, context), shop = (
        vault_and_context(),
        replace(group("shop"), members=("secret/one", "secret/two")),
    )
    groups = CustomerRegistry([shop], writable=True)
    vault.put("secret/one", {"acme": {}, "beta": {}})
    vault.put("secret/two", {})
    groups.sync(context)
    vault.put("secret/two", {"acme": {"limit": 5}})
    vault.put("secret/one", {"beta": {}})
    groups.sync(context)
    targets_by_name = by_name(groups)
    assert targets_by_name["shop/acme"].key.limit == 5
    groups.write_settings(context, shop, {"acme": {"state": "suspended"}})
    groups.sync(context)
    assert by_name(groups)["shop/acme"].access is AccessState.SUSPENDED
    assert (
        groups.refresh_target(context, targets_by_name["shop/acme"]).access is AccessState.SUSPENDED
    )
    assert vault.current("secret/one") == {"beta": {}}


def test_a_customer_with_an_unknown_policy_becomes_valid_once_it_is_configured() -> None:
    (vault, context), shop = vault_and_context(), group("shop")
    groups = CustomerRegistry([shop], writable=True)
    vault.put("secret/shop", {"acme": {"policy": "gold"}})
    groups.sync(context)
    assert not by_name(groups)
    groups.configure(
        [replace(shop, policies={"standard": RotationPolicy(), "gold": RotationPolicy()})]
    )
    assert groups.sync(context)
    assert set(by_name(groups)) == {"shop/acme"}


def test_roster_fields_from_a_newer_rotator_are_preserved() -> None:
    (vault, context), shop = vault_and_context(), group("shop")
    groups = CustomerRegistry([shop], writable=True)
    vault.put("secret/shop", {"acme": {}, "beta": {}})
    groups.sync(context)
    path = FakeLedgers.prefix + roster_document_name(shop, "secret/shop")
    written = vault.current(path) or {}
    for member in written["members"].values():
        member["region"] = "eu"
    vault.put(path, {**written, "seen": {"version": 7}})
    vault.put("secret/shop", {"acme": {"limit": 5}, "beta": {}, "new": {}})
    groups.sync(context)
    document = vault.current(path) or {}
    assert document["members"]["acme"]["limit"] == 5
    assert [settings.get("region") for settings in document["members"].values()] == [
        "eu",
        "eu",
        None,
    ]
    assert document["seen"] == {"version": 7}


@pytest.mark.parametrize("newer", [{"state": "on_trial"}, {"limit_reset": "yearly"}])
def test_a_group_with_settings_that_only_a_newer_rotator_knows_is_left_alone(
    newer: dict[str, str],
) -> None:
    (vault, context), shop = vault_and_context(), group("shop")
    groups = CustomerRegistry([shop], writable=True)
    vault.put("secret/shop", {"acme": {}})
    groups.sync(context)
    path = FakeLedgers.prefix + roster_document_name(shop, "secret/shop")
    written = vault.current(path) or {}
    written["members"]["acme"] |= newer
    vault.put(path, written)
    vault.put("secret/shop", {"acme": {"limit": 5}})
    with pytest.raises(ServiceError, match="a newer rotator wrote it"):
        groups.sync(context)
    assert vault.current(path) == written


def _customers(number: int) -> dict[str, dict[str, object]]:
    settings = {"limit": 20, "limit_reset": "monthly", "policy": "standard"}
    return {f"customer-{index:05}": {**settings} for index in range(number)}


@pytest.mark.parametrize(
    ("largest", "known", "asked"), [(1024 * 1024, 7000, 9500), (384 * 1024, 2000, 3600)]
)
@pytest.mark.slow
def test_customers_that_do_not_fit_in_the_roster_do_not_block_the_others(
    largest: int, known: int, asked: int
) -> None:
    """Also if Vault stores its data in Consul."""
    (vault, context), shop = (
        vault_and_context(),
        replace(group("shop"), max_ended=SafetyThreshold(count=9000)),
    )
    groups = CustomerRegistry([shop], writable=True)
    vault.max_version_bytes = largest
    vault.put("secret/shop", _customers(known))
    groups.sync(context)
    many = _customers(asked)
    for name in list(many)[:900]:
        many[name]["state"] = "suspended"
    vault.put("secret/shop", many)  # the list fits into Vault, but its roster does not
    groups.sync(context)
    targets_by_name = by_name(groups)
    assert known < len(targets_by_name) < asked
    assert sum(target.access is AccessState.SUSPENDED for target in targets_by_name.values()) == 900
    assert any("add another secret to the group's `members`" in note for note in groups.warnings())


@pytest.mark.parametrize(
    ("before", "new"),
    [({}, 20_000), ({name: {} for name in _customers(9999)}, 2), (_customers(7500), 900)],
)
@pytest.mark.slow
def test_more_customers_than_vault_can_store_are_rejected_before_any_change(
    before: dict[str, dict[str, object]], new: int
) -> None:
    (vault, context), shop = vault_and_context(), group("shop")
    groups = CustomerRegistry([shop], writable=True)
    vault.put("secret/shop", before)
    groups.sync(context)
    settings = {f"new-{number}": {"limit": 5, "policy": "standard"} for number in range(new)}
    with pytest.raises(
        CustomerValidationError, match="add another secret to the group's `members`"
    ):
        groups.preview_changes(context, shop, settings)
    larger = replace(shop, members=("secret/shop", "secret/more"))
    groups.configure([larger])
    groups.sync(context)
    groups.write_settings(context, larger, dict(list(settings.items())[:900]))
    groups.sync(context)
    assert len(by_name(groups)) == len(before) + min(new, 900)


def test_a_field_is_not_emptied_once_another_group_has_the_customer() -> None:
    (vault, context), place = vault_and_context(), "secret/keys/{member}"
    old, new = (replace(group(name), secret=place) for name in ("old", "new"))
    groups = CustomerRegistry([old, new], writable=True)
    vault.put("secret/old", {"acme": {"state": "ended"}})
    vault.put("secret/new", {})
    groups.sync(context)
    (target,) = groups.targets()
    assert (target.name, target.access) == ("old/acme", AccessState.ENDED)
    vault.put("secret/new", {"acme": {}})  # this process has not read the list yet
    assert not groups.refresh_target(context, target).is_configured
    (target,) = groups.targets()
    assert (target.name, target.sibling_targets) == ("new/acme", ("old/acme",))
    assert groups.served_by_siblings() == {"old/acme": "new/acme"}
    vault.put("secret/new", {"acme": {"state": "suspended"}})
    assert groups.refresh_target(context, target).access is AccessState.SUSPENDED, (
        "and the key is not deleted"
    )


def test_a_process_that_syncs_at_any_step_of_a_limit_increase_sees_the_increase() -> None:
    (vault, context), shop = (
        vault_and_context(),
        replace(group("shop"), key=KeySettings(limit=20.0)),
    )
    vault.put("secret/shop", {"acme": {}})
    daemon, operator = (
        CustomerRegistry([shop], writable=True),
        CustomerRegistry([shop], writable=True),
    )
    daemon.sync(context)
    operator.sync(context)
    looking = threading.Lock()

    def looks(_: str) -> None:
        if looking.acquire(blocking=False):  # a sync also writes
            daemon.sync(context)
            looking.release()

    vault.on_write = looks
    given = LimitIncrease(100.0, vault.now() + timedelta(days=3))
    assert not operator.write_settings(
        context, shop, {"acme": {}}, {"acme": given}, bypass_stop_limit=True
    )
    known = by_name(daemon)["shop/acme"]
    assert daemon.refresh_target(context, known).key.limit == 100.0


def test_a_failed_write_to_one_customer_list_does_not_block_the_others() -> None:
    (vault, context), shop = (
        vault_and_context(),
        replace(group("shop"), members=("secret/one", "secret/two")),
    )
    vault.put("secret/one", {"acme": {}})
    vault.put("secret/two", {"beta": {}})
    groups = CustomerRegistry([shop], writable=True)
    groups.sync(context)
    faults, off = Faults(vault.now, context.clock.sleep), {"state": "suspended"}
    faults.choose = nth("vault.write", 1, Kind.REFUSED)
    context = replace(context, secrets=FakeSecrets(vault, faults))
    failed = groups.write_settings(
        context, shop, {"acme": off, "beta": off}, bypass_stop_limit=True
    )
    assert set(failed) == {"acme"}
    assert vault.current("secret/two") == {"beta": off}
