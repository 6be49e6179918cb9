"""A manual suspension is recorded in the ledger first, and holds until the customer list agrees."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.core.model.outcome import ResultCode
from rotator.core.reasons import Reason
from rotator.core.target import AccessState
from rotator.engine.context import Context
from rotator.engine.customers.registry import CustomerRegistry
from rotator.engine.operations.customers import resume_customer
from rotator.engine.operations.suspend import suspend_customer
from tests.support.fakes.faults import Faults, Kind, ProcessDeath, nth
from tests.support.fakes.vault import FakeLedgers, FakeSecrets
from tests.support.tiers import sample
from tests.unit.engine.actions.test_deactivation import ROTATED, turn, working
from tests.unit.engine.customers.test_registry import group
from tests.unit.engine.harness import POLICY, Lab, operation
from tests.unit.engine.invariants import FIELD


def suspended(lab: Lab) -> str:
    """Return who suspended the first target by hand, or ""."""
    ledger = lab.checker.ledger()
    return ledger.paused.by if ledger is not None and ledger.paused is not None else ""


def customer() -> Lab:
    """Return a world with a customer who has an old key beside the served one."""
    lab = Lab()
    lab.live(ROTATED)
    assert len(working(lab)) == 2
    return lab


def test_the_customer_list_applies_again_once_it_also_says_suspended() -> None:
    lab = customer()
    served = lab.served_hash()
    assert suspend_customer(operation(lab.context, lab.targets[0])).reason is Reason.SUSPENDED
    lab.live(timedelta(days=2))
    assert not working(lab)
    assert suspended(lab) == "me@here"
    turn(lab, AccessState.SUSPENDED)
    lab.run()
    assert not suspended(lab)
    turn(lab, AccessState.ACTIVE)
    lab.run()
    assert working(lab) >= {served}
    lab.come_to_rest()


def test_only_an_operator_can_end_a_lock() -> None:
    lab = customer()
    served = lab.served_hash()
    suspend_customer(operation(lab.context, lab.targets[0]), lock=True)
    suspend_customer(operation(lab.context, lab.targets[0]))
    for access in (
        AccessState.SUSPENDED,
        AccessState.ACTIVE,
        AccessState.ENDED,
        AccessState.ACTIVE,
    ):
        turn(lab, access)
        lab.live(timedelta(hours=1))
        assert not working(lab)
        assert suspended(lab) == "me@here"
    assert resume_customer(operation(lab.context, lab.targets[0])).verdict is ResultCode.DONE
    assert working(lab) >= {served}
    lab.come_to_rest()


def test_an_operator_can_resume_before_the_customer_list_shows_the_suspension() -> None:
    lab = customer()
    served = lab.served_hash()
    suspend_customer(operation(lab.context, lab.targets[0]))
    assert resume_customer(operation(lab.context, lab.targets[0])).verdict is ResultCode.DONE
    assert working(lab) >= {served}
    lab.come_to_rest()


def calls_of_a_suspension() -> int:
    lab = customer()
    before = len(lab.faults.calls)
    suspend_customer(operation(lab.context, lab.targets[0]))
    return len(lab.faults.calls) - before


@pytest.mark.parametrize("kind", [Kind.DIE_BEFORE, Kind.DIE_AFTER])
@pytest.mark.parametrize(
    "number", sample(range(1, 1 + calls_of_a_suspension()), one_in=3, seed="suspension")
)
def test_a_recorded_suspension_is_completed_after_a_crash_at_any_call(
    number: int, kind: Kind
) -> None:
    lab = customer()
    lab.faults.plan[len(lab.faults.calls) + number] = kind
    with pytest.raises(ProcessDeath):
        suspend_customer(operation(lab.context, lab.targets[0]))
    begun = suspended(lab)
    lab.process.boot()
    lab.live(timedelta(hours=1))
    assert bool(working(lab)) is not bool(begun)
    lab.live(timedelta(days=1))
    assert (lab.served_hash() in working(lab)) is not bool(begun)


def test_a_key_that_another_process_creates_during_a_suspension_is_disabled() -> None:
    lab = customer()
    rival = lab.another()
    rival.faults.choose = nth("vault.write_ledger", 1, Kind.DIE_AFTER)
    before = lab.faults.before_each

    def each(service: str, name: str, acts: bool) -> None:
        before(service, name, acts)
        if name == "create" and not suspended(lab):
            with pytest.raises(ProcessDeath):
                suspend_customer(operation(rival.context, lab.targets[0]))

    lab.faults.before_each = each
    lab.live(timedelta(days=1))
    assert suspended(lab)
    assert not working(lab)


SHOP = replace(group("shop"), secret="secret/{member}", field=FIELD, policies={"standard": POLICY})
LIST = {"app": {"state": "active"}, "beta": {"state": "active"}}


def own_faults(lab: Lab) -> tuple[Context, Faults]:
    """Return ports for lists of customers, which the lab's promises do not know."""
    faults = Faults(lab.clock.now, lab.clock.sleep)
    stores = {"secrets": FakeSecrets(lab.vault, faults), "ledgers": FakeLedgers(lab.vault, faults)}
    return replace(lab.context, **stores), faults  # type: ignore[arg-type]


@pytest.mark.parametrize("kind", [Kind.DIE_BEFORE, Kind.DIE_AFTER])
@pytest.mark.parametrize("number", range(1, 6))
def test_a_crash_while_updating_the_customer_list_affects_no_other_customer(
    number: int, kind: Kind
) -> None:
    lab = Lab()
    lab.vault.put("secret/shop", LIST)
    person, daemon = (
        CustomerRegistry([SHOP], writable=True),
        CustomerRegistry([SHOP], writable=True),
    )
    for each in (person, daemon):
        each.sync(own_faults(lab)[0])
    lab.targets = tuple(daemon.targets())
    lab.run()
    (first, _), before = lab.targets, working(lab)
    suspend_customer(operation(lab.context, first))
    context, faults = own_faults(lab)
    faults.plan[number] = kind
    with pytest.raises(ProcessDeath):
        person.write_settings(
            context, SHOP, {"app": {"state": "suspended"}}, bypass_stop_limit=True
        )
    for groups in (
        daemon,
        CustomerRegistry([SHOP], writable=True),
    ):  # one that ran on, and one that starts
        groups.sync(own_faults(lab)[0])
        lab.targets = tuple(groups.targets())
        lab.live(timedelta(hours=1))
        assert working(lab) == before - {lab.served_hash()}


def test_a_key_disabled_during_a_vault_outage_works_again_after_the_suspension() -> None:
    lab = customer()
    served, until = lab.served_hash() or "", lab.clock.now() + timedelta(seconds=10)

    def away(service: str, name: str, acts: bool) -> Kind | None:
        del name, acts
        return Kind.ERROR if service == "vault" and lab.clock.now() < until else None

    lab.faults.choose, lab.faults.before_each = away, lambda *_: None  # it needs no claim
    lab.excused.update(lab.account.keys)
    assert suspend_customer(operation(lab.context, lab.targets[0])).verdict is ResultCode.DONE
    assert not working(lab)
    assert resume_customer(operation(lab.context, lab.targets[0])).verdict is ResultCode.DONE
    assert working(lab) == {served}
