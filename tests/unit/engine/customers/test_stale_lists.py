"""An outdated copy of a customer list is detected and repaired, despite races and crashes."""

from contextlib import suppress
from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from rotator.core.customers.roster import encode_roster
from rotator.core.secret_size import measure_json_bytes
from rotator.core.target import AccessState, SafetyThreshold
from rotator.engine.context import Context
from rotator.engine.customers.registry import CustomerRegistry
from rotator.engine.customers.store import roster_document_name
from rotator.errors import RotatorError
from tests.support.engine.harness import EngineHarness
from tests.support.fakes.audit import FakeAudit
from tests.support.fakes.faults import Faults, Kind, ProcessDeath, nth
from tests.support.fakes.vault import FakeLedgers, FakeSecrets
from tests.unit.engine.customers.builders import by_name, group

SHOP = replace(group("shop"), max_ended=SafetyThreshold(count=10_000))
LIST = "secret/shop"
ON, OFF = {"state": "active"}, {"state": "suspended"}
FIRST: dict[str, Any] = dict.fromkeys(("acme", "beta", "gamma"), ON)
LAST = FIRST | {"acme": OFF, "beta": OFF}


class Company:
    """A customer list, and the context of a process that syncs it."""

    def __init__(self) -> None:
        self.harness = EngineHarness()
        self.vault = self.harness.vault
        self.faults, self.context = self.process()

    def process(self) -> tuple[Faults, Context]:
        faults = Faults(self.harness.clock.now, self.harness.clock.sleep)
        return faults, replace(
            self.harness.context,
            secrets=FakeSecrets(self.vault, faults),
            ledgers=FakeLedgers(self.vault, faults),
            audit=FakeAudit(self.harness.trail, faults),
        )

    def sync_each(self, *lists: dict[str, Any]) -> CustomerRegistry:
        """Write the lists in order, and sync in a new process after each write."""
        for customer_list in lists:
            groups = self.sync_once(customer_list)
        return groups

    def sync_once(self, *lists: dict[str, Any]) -> CustomerRegistry:
        """Write the lists in order, and then sync once in a new process."""
        for customer_list in lists:
            self.vault.put(LIST, customer_list)
        groups = CustomerRegistry([SHOP], writable=True)
        groups.sync(self.context)
        return groups


def inactive_targets(groups: CustomerRegistry) -> set[str]:
    named_targets = by_name(groups).items()
    return {name for name, target in named_targets if target.access is not AccessState.ACTIVE}


@pytest.fixture
def company() -> Company:
    company = Company()
    company.sync_each(FIRST, FIRST | {"acme": OFF}, LAST)
    return company


def test_two_customers_reactivated_separately_between_syncs_are_both_active(
    company: Company,
) -> None:
    groups = company.sync_once(LAST | {"beta": ON}, FIRST)
    assert not inactive_targets(groups)
    assert not list(groups.warnings())
    assert company.vault.current(LIST) == FIRST


def test_a_repair_also_restores_fields_that_are_not_settings(company: Company) -> None:
    new = LAST | {"delta": ON | {"email": "delta@example.com"}}
    company.sync_each(new, FIRST)
    assert company.vault.current(LIST) == new


SUSPENDED = LAST | {"gamma": OFF}


@pytest.mark.parametrize(
    ("lists", "right"),
    [
        ([SUSPENDED, FIRST], SUSPENDED),
        ([FIRST, FIRST | {"gamma": OFF}], SUSPENDED),
        ([FIRST, FIRST | {"new": ON}], LAST | {"new": ON}),
        ([FIRST, FIRST], LAST),
        ([LAST] * 12 + [FIRST], LAST),
    ],
    ids=["change before", "change after", "sign-up after", "twice", "after many without a change"],
)
def test_a_stale_list_among_other_writes_is_repaired(
    company: Company, lists: list[dict[str, Any]], right: dict[str, Any]
) -> None:
    groups = company.sync_once(*lists)
    assert company.vault.current(LIST) == right
    assert inactive_targets(groups) == {
        f"shop/{name}" for name, settings in right.items() if settings == OFF
    }
    assert any("outdated copy" in note for note in groups.warnings())
    before = len(company.vault.paths[LIST])
    company.sync_once()
    assert len(company.vault.paths[LIST]) == before


def test_writes_between_two_syncs_are_recorded_individually() -> None:
    company = Company()
    company.sync_each(FIRST)
    company.sync_once(FIRST | {"acme": OFF}, LAST)
    assert inactive_targets(company.sync_each(FIRST)) == {"shop/acme", "shop/beta"}


def test_a_stale_list_does_not_undo_suspensions_made_since_the_last_sync() -> None:
    company = Company()
    company.sync_each(FIRST)
    assert inactive_targets(company.sync_once(FIRST | {"acme": OFF}, LAST, FIRST)) == {
        "shop/acme",
        "shop/beta",
    }
    assert company.vault.current(LIST) == LAST


def test_a_list_is_accepted_if_an_earlier_version_was_destroyed(company: Company) -> None:
    company.vault.put(LIST, LAST | {"gamma": OFF})
    company.vault.destroy(LIST, len(company.vault.paths[LIST]))
    assert not inactive_targets(company.sync_each(FIRST))


def test_a_destroyed_version_before_two_without_a_change_hides_no_stale_list(
    company: Company,
) -> None:
    company.vault.put(LIST, LAST)
    company.vault.destroy(LIST, len(company.vault.paths[LIST]))
    assert inactive_targets(company.sync_once(LAST, LAST, FIRST)) == {"shop/acme", "shop/beta"}


def test_a_list_is_accepted_if_there_were_more_writes_than_vault_keeps(company: Company) -> None:
    changes = [LAST | {"gamma": {**ON, "limit": number}} for number in range(1, 12)]
    assert not inactive_targets(company.sync_once(*changes, FIRST))


def test_a_customer_who_signs_up_during_a_repair_is_kept(company: Company) -> None:
    def before_each(_service: str, name: str, _acts: bool) -> None:
        if name == "write" and "new" not in (company.vault.current(LIST) or {}):
            company.vault.put(LIST, FIRST | {"new": ON})

    company.faults.before_each = before_each
    assert inactive_targets(company.sync_each(FIRST)) == {"shop/acme", "shop/beta"}
    assert company.vault.current(LIST) == LAST | {"new": ON}


@pytest.mark.parametrize("kind", [Kind.DIE_BEFORE, Kind.DIE_AFTER])
def test_a_crash_during_a_repair_reactivates_no_customer(company: Company, kind: Kind) -> None:
    company.faults.choose = nth("vault.write", 1, kind)
    with pytest.raises(ProcessDeath):
        company.sync_each(FIRST)
    groups = CustomerRegistry([SHOP], writable=True)
    groups.sync(company.context)
    assert inactive_targets(groups) == {"shop/acme", "shop/beta"}
    assert company.vault.current(LIST) == LAST


def stale_write_ids(groups: CustomerRegistry) -> list[str]:
    """Return the ids of the warnings about an outdated list, which name the list's version."""
    return [alert_id for text, alert_id in groups.warnings().items() if "outdated copy" in text]


def company_with_stale_list() -> Company:
    """Return a company whose list has an outdated copy as its latest version, not yet synced."""
    company = Company()
    company.sync_each(FIRST, FIRST | {"acme": OFF}, LAST)
    company.vault.put(LIST, FIRST)
    return company


STALE_WRITE_ID = f"shop {LIST} old 6"
"""Three writes precede the copy, and two with which a new process announced a changed roster."""


def calls_of_a_repair() -> range:
    company = company_with_stale_list()
    faults, context = company.process()
    CustomerRegistry([SHOP], writable=True).sync(context)
    return range(1, len(faults.calls) + 1)


@pytest.mark.parametrize(
    "kind", [Kind.ERROR, Kind.UNSETTLED, Kind.NO_EFFECT_LOST, Kind.DIE_BEFORE, Kind.DIE_AFTER]
)
def test_a_fault_at_any_call_of_a_repair_loses_no_warning(kind: Kind) -> None:
    for call in calls_of_a_repair():
        company = company_with_stale_list()
        faults, context = company.process()
        faults.plan[call] = kind
        with suppress(RotatorError, ProcessDeath):
            CustomerRegistry([SHOP], writable=True).sync(context)
        assert faults.hit
        groups = company.sync_once()
        assert stale_write_ids(groups) == [STALE_WRITE_ID], faults.calls
        assert inactive_targets(groups) == {"shop/acme", "shop/beta"}
        assert company.vault.current(LIST) == LAST
        # The warning says that a repeat applies the copy, which needs the roster's record.
        assert not inactive_targets(company.sync_once(FIRST))


def test_a_process_that_syncs_at_any_point_of_a_concurrent_repair_warns_too() -> None:
    def sync_both(call: int) -> list[CustomerRegistry]:
        company = company_with_stale_list()
        both = [CustomerRegistry([SHOP], writable=True) for _ in range(2)]
        faults, context = company.process()

        def before_each(*_: object) -> None:
            if len(faults.calls) + 1 == call:
                both[1].sync(company.context)

        faults.before_each = before_each
        both[0].sync(context)
        assert company.vault.current(LIST) == LAST
        return both

    for call in calls_of_a_repair():
        assert list(map(stale_write_ids, sync_both(call))) == [[STALE_WRITE_ID]] * 2, call


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ([LAST], [STALE_WRITE_ID]),
        ([LAST | {"new": ON}], [STALE_WRITE_ID]),
        ([LAST | {"acme": ON}], [STALE_WRITE_ID]),
        ([LAST | {"acme": ON}, FIRST], []),
    ],
    ids=["no change", "sign-up", "one of its changes", "all of its changes"],
)
def test_after_a_crashed_repair_the_warning_lasts_until_the_changes_are_made_explicitly(
    later: list[dict[str, Any]], expected: list[str]
) -> None:
    company = company_with_stale_list()
    company.faults.choose = nth("vault.write", 1, Kind.DIE_AFTER)
    with pytest.raises(ProcessDeath):
        company.sync_once()
    assert company.vault.current(LIST) == LAST
    assert stale_write_ids(company.sync_once(*later)) == expected
    assert company.vault.current(LIST) == later[-1]


def test_only_one_of_two_processes_repairs_the_list_and_both_warn(company: Company) -> None:
    company.vault.put(LIST, FIRST)
    versions = []
    both = [CustomerRegistry([SHOP], writable=True) for _ in range(2)]
    for groups in both * 2:
        groups.sync(company.process()[1])
        assert inactive_targets(groups) == {"shop/acme", "shop/beta"}
        assert any("outdated copy" in note for note in groups.warnings())
        versions.append(len(company.vault.paths[LIST]))
    assert len(set(versions)) == 1


def test_a_read_only_process_warns_of_a_stale_list_without_repairing_it(company: Company) -> None:
    company.vault.put(LIST, FIRST)
    groups = CustomerRegistry([SHOP])
    groups.sync(company.context)
    assert inactive_targets(groups) == {"shop/acme", "shop/beta"}
    assert any("outdated copy" in note for note in groups.warnings())
    assert company.vault.current(LIST) == FIRST


def test_the_stale_list_warning_lasts_two_days(company: Company) -> None:
    groups = company.sync_each(FIRST)
    assert any("outdated copy" in note for note in groups.warnings())
    company.harness.clock.sleep(timedelta(days=2).total_seconds())
    assert groups.sync(company.context)
    assert not list(groups.warnings())


def test_the_stale_list_warning_ends_once_its_changes_are_made_explicitly(company: Company) -> None:
    groups = company.sync_each(FIRST)
    for name, is_seen in (("acme", True), ("beta", False)):
        groups.write_settings(company.context, SHOP, {name: ON}, bypass_stop_limit=True)
        groups.sync(company.context)
        assert any("outdated copy" in note for note in groups.warnings()) is is_seen


def test_a_command_that_reactivates_several_customers_is_not_a_stale_write(
    company: Company,
) -> None:
    groups = company.sync_each(LAST)
    groups.write_settings(company.context, SHOP, {"acme": ON, "beta": ON})
    groups.sync(company.context)
    assert not inactive_targets(groups)
    assert not list(groups.warnings())


def test_a_command_and_the_unsynced_write_before_it_count_as_two_writes(company: Company) -> None:
    groups = company.sync_each(FIRST, FIRST)
    company.vault.put(LIST, FIRST | {"beta": OFF})
    groups.write_settings(company.context, SHOP, {"acme": OFF}, bypass_stop_limit=True)
    assert inactive_targets(company.sync_each(FIRST)) == {"shop/acme", "shop/beta"}


@pytest.mark.parametrize("is_synced_first", [False, True])
def test_a_reactivation_just_before_a_command_writes_the_list_is_not_a_stale_write(
    company: Company, is_synced_first: bool
) -> None:
    groups = company.sync_once()
    faults, context = company.process()

    def before_each(_service: str, name: str, _acts: bool) -> None:
        if name == "write" and company.vault.current(LIST) == LAST:
            company.vault.put(LIST, LAST | {"beta": ON})
            if is_synced_first:
                company.sync_once()

    faults.before_each = before_each
    groups.write_settings(context, SHOP, {"gamma": OFF}, bypass_stop_limit=True)
    groups = company.sync_once()
    assert inactive_targets(groups) == {"shop/acme", "shop/gamma"}
    assert not list(groups.warnings())


@pytest.mark.parametrize(
    ("written", "right", "warning_count"),
    [(LAST | {"beta": ON}, LAST | {"beta": ON}, 0), (FIRST, LAST, 1)],
    ids=["reverts one write", "reverts two writes"],
)
def test_a_command_that_crashed_before_writing_the_list_does_not_count_as_a_write(
    company: Company, written: dict[str, Any], right: dict[str, Any], warning_count: int
) -> None:
    groups = company.sync_once()
    faults, context = company.process()
    faults.choose = nth("vault.write", 1, Kind.DIE_BEFORE)
    with pytest.raises(ProcessDeath):
        groups.write_settings(context, SHOP, {"gamma": OFF}, bypass_stop_limit=True)
    assert len(stale_write_ids(company.sync_once(written))) == warning_count
    assert company.vault.current(LIST) == right


def test_a_command_repairs_a_stale_list_that_it_finds(company: Company) -> None:
    groups = company.sync_each(LAST)
    company.vault.put(LIST, FIRST)
    groups.write_settings(company.context, SHOP, {"gamma": OFF}, bypass_stop_limit=True)
    assert company.vault.current(LIST) == SUSPENDED
    assert inactive_targets(company.sync_once()) == {"shop/acme", "shop/beta", "shop/gamma"}


@pytest.mark.slow
def test_the_write_history_takes_no_roster_space_from_customers(company: Company) -> None:
    many = {f"customer-{number:05}": ON for number in range(9000)}
    groups = company.sync_each(many)
    path = FakeLedgers.prefix + roster_document_name(SHOP, LIST)
    bare = encode_roster(
        replace(groups.customer_lists()[0].sync_result.roster, write_history=(), stale_write=None)
    )
    assert measure_json_bytes(company.vault.current(path)) - measure_json_bytes(bare) < 64 * 1024
    groups = company.sync_each(dict.fromkeys(many, OFF))
    assert len(inactive_targets(groups)) >= 9000
    assert "writes" not in (company.vault.current(path) or {})
