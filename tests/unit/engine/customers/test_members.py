"""What one look at the members of groups finds is never lost, and one group holds up no other."""

from __future__ import annotations

import threading
from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.core.customers.group import Group
from rotator.core.customers.settings import Raise
from rotator.core.target import Access, AtMost, KeySettings, Policy, Target
from rotator.engine.context import Context
from rotator.engine.customers.registry import Groups, WrongSettings
from rotator.engine.customers.store import document_name
from rotator.errors import ServiceError
from tests.support.fakes.faults import Faults, Kind, nth
from tests.support.fakes.vault import FakeLedgers, FakeSecrets, FakeVault
from tests.unit.engine.harness import Lab


def group(name: str) -> Group:
    return Group(
        name=name,
        members=(f"secret/{name}",),
        secret=f"secret/{name}-keys/{{member}}",
        field="KEY",
        policy="standard",
        policies={"standard": Policy()},
        key=KeySettings(),
        max_limit=None,
        max_ended=AtMost(count=3),
    )


def opened() -> tuple[FakeVault, Context]:
    """Return a Vault, and the ports of a process that follows members; the lab checks only targets."""
    lab = Lab()
    faults = Faults(lab.clock.now, lab.clock.sleep)
    stores = FakeSecrets(lab.vault, faults), FakeLedgers(lab.vault, faults)
    return lab.vault, replace(lab.context, secrets=stores[0], ledgers=stores[1])


def by_name(groups: Groups) -> dict[str, Target]:
    return {each.name: each for each in groups.targets()}


def test_what_a_look_at_one_member_finds_of_another_is_still_news() -> None:
    (vault, context), groups = opened(), Groups([group("shop")], accepts=True)
    vault.put("secret/shop", {"first": {}, "second": {}})
    assert groups.follow(context)
    assert not groups.follow(context)
    vault.put("secret/shop", {"first": {}, "second": {"state": "suspended"}})
    groups.current(context, by_name(groups)["shop/first"])
    assert groups.follow(context)
    assert by_name(groups)["shop/second"].access is Access.SUSPENDED
    assert not groups.follow(context)


def test_a_group_that_cannot_be_read_holds_up_no_other() -> None:
    (vault, context), broken, shop = opened(), group("broken"), group("shop")
    groups = Groups([broken, shop], accepts=True)
    for each in ("broken", "shop"):
        vault.put(f"secret/{each}", {"acme": {}})
    groups.follow(context)
    name = document_name(broken, "secret/broken")
    context.ledgers.write(name, {"schema": 99}, context.ledgers.read(name).version)
    for each in ("broken", "shop"):
        vault.put(f"secret/{each}", {"acme": {"state": "suspended"}})
    with pytest.raises(ServiceError, match="a newer rotator wrote it"):
        groups.follow(context)
    found = {each.name: each.access for each in groups.targets()}
    assert found == {"broken/acme": Access.ACTIVE, "shop/acme": Access.SUSPENDED}
    target = by_name(groups)["shop/acme"]
    assert groups.current(context, target) == target


def test_a_member_that_moved_to_another_secret_follows_that_one() -> None:
    (vault, context), shop = opened(), replace(group("shop"), members=("secret/one", "secret/two"))
    groups = Groups([shop], accepts=True)
    vault.put("secret/one", {"acme": {}, "beta": {}})
    vault.put("secret/two", {})
    groups.follow(context)
    vault.put("secret/two", {"acme": {"limit": 5}})
    vault.put("secret/one", {"beta": {}})
    groups.follow(context)
    found = by_name(groups)
    assert found["shop/acme"].key.limit == 5
    groups.change(context, shop, {"acme": {"state": "suspended"}})
    groups.follow(context)
    assert by_name(groups)["shop/acme"].access is Access.SUSPENDED
    assert groups.current(context, found["shop/acme"]).access is Access.SUSPENDED
    assert vault.current("secret/one") == {"beta": {}}


def test_a_policy_that_is_configured_later_is_no_mistake_any_more() -> None:
    (vault, context), shop = opened(), group("shop")
    groups = Groups([shop], accepts=True)
    vault.put("secret/shop", {"acme": {"policy": "gold"}})
    groups.follow(context)
    assert not by_name(groups)
    groups.configure([replace(shop, policies={"standard": Policy(), "gold": Policy()})])
    assert groups.follow(context)
    assert set(by_name(groups)) == {"shop/acme"}


def test_what_a_newer_rotator_wrote_into_the_roster_stays() -> None:
    (vault, context), shop = opened(), group("shop")
    groups = Groups([shop], accepts=True)
    vault.put("secret/shop", {"acme": {}, "beta": {}})
    groups.follow(context)
    path = FakeLedgers.prefix + document_name(shop, "secret/shop")
    written = vault.current(path) or {}
    for member in written["members"].values():
        member["region"] = "eu"
    vault.put(path, {**written, "seen": {"version": 7}})
    vault.put("secret/shop", {"acme": {"limit": 5}, "beta": {}, "new": {}})
    groups.follow(context)
    found = vault.current(path) or {}
    assert found["members"]["acme"]["limit"] == 5
    assert [each.get("region") for each in found["members"].values()] == ["eu", "eu", None]
    assert found["seen"] == {"version": 7}


@pytest.mark.parametrize("newer", [{"state": "on_trial"}, {"limit_reset": "yearly"}])
def test_a_group_with_settings_that_only_a_newer_rotator_knows_is_left_alone(
    newer: dict[str, str],
) -> None:
    (vault, context), shop = opened(), group("shop")
    groups = Groups([shop], accepts=True)
    vault.put("secret/shop", {"acme": {}})
    groups.follow(context)
    path = FakeLedgers.prefix + document_name(shop, "secret/shop")
    written = vault.current(path) or {}
    written["members"]["acme"] |= newer
    vault.put(path, written)
    vault.put("secret/shop", {"acme": {"limit": 5}})
    with pytest.raises(ServiceError, match="a newer rotator wrote it"):
        groups.follow(context)
    assert vault.current(path) == written


def _customers(number: int) -> dict[str, dict[str, object]]:
    settings = {"limit": 20, "limit_reset": "monthly", "policy": "standard"}
    return {f"customer-{each:05}": {**settings} for each in range(number)}


@pytest.mark.parametrize(
    ("largest", "known", "asked"), [(1024 * 1024, 7000, 9500), (384 * 1024, 2000, 3600)]
)
@pytest.mark.slow
def test_customers_for_whom_there_is_no_room_hold_up_no_others(
    largest: int, known: int, asked: int
) -> None:
    """Also if Vault stores its data in Consul."""
    (vault, context), shop = opened(), replace(group("shop"), max_ended=AtMost(count=9000))
    groups = Groups([shop], accepts=True)
    vault.largest = largest
    vault.put("secret/shop", _customers(known))
    groups.follow(context)
    many = _customers(asked)
    for name in list(many)[:900]:
        many[name]["state"] = "suspended"
    vault.put("secret/shop", many)  # Vault takes this, but not all that the roster says of them
    groups.follow(context)
    found = by_name(groups)
    assert known < len(found) < asked
    assert sum(each.access is Access.SUSPENDED for each in found.values()) == 900
    assert any("name another secret in the group's `members`" in note for note in groups.notes())


@pytest.mark.parametrize(
    ("before", "new"),
    [({}, 20_000), ({name: {} for name in _customers(9999)}, 2), (_customers(7500), 900)],
)
@pytest.mark.slow
def test_more_customers_than_vault_takes_are_refused_before_anything_is_changed(
    before: dict[str, dict[str, object]], new: int
) -> None:
    (vault, context), shop = opened(), group("shop")
    groups = Groups([shop], accepts=True)
    vault.put("secret/shop", before)
    groups.follow(context)
    settings = {f"new-{number}": {"limit": 5, "policy": "standard"} for number in range(new)}
    with pytest.raises(WrongSettings, match="name another secret in the group's `members`"):
        groups.foresee(context, shop, settings)
    larger = replace(shop, members=("secret/shop", "secret/more"))
    groups.configure([larger])
    groups.follow(context)
    groups.change(context, larger, dict(list(settings.items())[:900]))
    groups.follow(context)
    assert len(by_name(groups)) == len(before) + min(new, 900)


def test_a_field_is_not_emptied_once_another_group_has_the_customer() -> None:
    (vault, context), place = opened(), "secret/keys/{member}"
    old, new = (replace(group(each), secret=place) for each in ("old", "new"))
    groups = Groups([old, new], accepts=True)
    vault.put("secret/old", {"acme": {"state": "ended"}})
    vault.put("secret/new", {})
    groups.follow(context)
    (target,) = groups.targets()
    assert (target.name, target.access) == ("old/acme", Access.ENDED)
    vault.put("secret/new", {"acme": {}})  # this process did not hear of it yet
    assert not groups.current(context, target).configured
    (target,) = groups.targets()
    assert (target.name, target.beside) == ("new/acme", ("old/acme",))
    assert groups.elsewhere() == {"old/acme": "new/acme"}
    vault.put("secret/new", {"acme": {"state": "suspended"}})
    assert groups.current(context, target).access is Access.SUSPENDED, "and the key is not deleted"


def test_a_process_that_looks_at_any_moment_of_a_raise_hears_of_it() -> None:
    (vault, context), shop = opened(), replace(group("shop"), key=KeySettings(limit=20.0))
    vault.put("secret/shop", {"acme": {}})
    daemon, person = Groups([shop], accepts=True), Groups([shop], accepts=True)
    daemon.follow(context)
    person.follow(context)
    looking = threading.Lock()

    def looks(_: str) -> None:
        if looking.acquire(blocking=False):  # it writes, too
            daemon.follow(context)
            looking.release()

    vault.on_write = looks
    given = Raise(100.0, vault.now() + timedelta(days=3))
    assert not person.change(context, shop, {"acme": {}}, {"acme": given}, named=True)
    known = by_name(daemon)["shop/acme"]
    assert daemon.current(context, known).key.limit == 100.0


def test_one_list_that_cannot_be_written_holds_up_no_other() -> None:
    (vault, context), shop = opened(), replace(group("shop"), members=("secret/one", "secret/two"))
    vault.put("secret/one", {"acme": {}})
    vault.put("secret/two", {"beta": {}})
    groups = Groups([shop], accepts=True)
    groups.follow(context)
    faults, off = Faults(vault.now, context.clock.sleep), {"state": "suspended"}
    faults.choose = nth("vault.write", 1, Kind.REFUSED)
    context = replace(context, secrets=FakeSecrets(vault, faults))
    failed = groups.change(context, shop, {"acme": off, "beta": off}, named=True)
    assert set(failed) == {"acme"}
    assert vault.current("secret/two") == {"beta": off}
