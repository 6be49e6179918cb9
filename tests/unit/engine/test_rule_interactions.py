"""Interactions between rules that are each correct on their own."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from rotator.core.model.request import OperatorRequest
from rotator.core.target import AccessState, KeySettings, SecretRef
from rotator.engine.operations.customers import resume_customer
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.operations.suspend import suspend_customer
from rotator.secret import Secret
from tests.unit.engine.actions.test_deactivation import turn, working
from tests.unit.engine.harness import PATH, POLICY, Lab, operation, target
from tests.unit.engine.invariants import FIELD, extract_key
from tests.unit.engine.observation.test_shared_keys import configure, shared


@pytest.mark.parametrize("text", ['{{"port": 80, "key": "{}"}}', "PORT=80\nKEY={}\n"])
def test_the_text_around_a_key_outlives_the_end_of_access(text: str) -> None:
    lab = Lab()
    lab.run()
    key = (lab.vault.current(PATH) or {})[FIELD]
    lab.vault.put(PATH, {"OTHER": "stays", FIELD: text.format(key)})
    lab.run()
    turn(lab, AccessState.ENDED)
    lab.live(POLICY.quarantine + timedelta(days=2))
    assert not working(lab)
    assert (lab.vault.current(PATH) or {})[FIELD] == text.format(key)
    turn(lab, AccessState.ACTIVE)
    lab.run()
    value = (lab.vault.current(PATH) or {})[FIELD]
    assert value == text.format(extract_key(value))
    assert lab.served_hash() in working(lab)


def test_a_customer_whose_key_moved_to_another_path_can_be_suspended() -> None:
    lab = Lab()
    lab.run(full=True)
    lab.checker.other_field_value = None
    lab.vault.put("secret/new", {FIELD: (lab.vault.current(PATH) or {})[FIELD]})
    lab.targets = (replace(lab.targets[0], secret=SecretRef("secret/new", FIELD)),)
    lab.run(full=True)
    ledger = lab.ledger()
    assert ledger is not None
    assert ledger.served is not None
    assert not ledger.served.elsewhere, "earlier releases refuse a ledger with that"
    turn(lab, AccessState.SUSPENDED)
    lab.run()
    assert not working(lab)


def test_a_customer_who_is_locked_out_stays_so_in_another_group() -> None:
    lab = Lab((target("old/acme"),))
    lab.run(full=True)
    lab.excused.add(lab.served_hash() or "")
    suspend_customer(operation(lab.context, lab.targets[0]), lock=True)
    lab.targets = (replace(target("new/acme"), sibling_targets=("old/acme",)),)
    lab.live(timedelta(hours=2))
    assert not working(lab)
    resume_customer(operation(lab.context, lab.targets[0]), ["old/acme"])
    lab.live(timedelta(hours=2))
    assert lab.served_hash() in working(lab)
    lab.excused.add(lab.served_hash() or "")
    lab.targets = (target("old/acme"),)
    lab.live(timedelta(hours=2))
    assert lab.served_hash() in working(lab), "who is free again is free in each"
    suspend_customer(
        operation(lab.context, replace(target("new/acme"), sibling_targets=("old/acme",))),
        lock=True,
    )
    lab.targets = (replace(target("old/acme"), sibling_targets=("new/acme",)),)
    lab.live(timedelta(hours=2))
    assert not working(lab), "although it has a ledger there"


def test_a_leaked_key_is_disabled_even_if_a_text_contains_it_next_to_another_key() -> None:
    lab = Lab()
    lab.run()
    leaked, old = lab.served_hash() or "", (lab.vault.current(PATH) or {})[FIELD]
    lab.excused.add(leaked)
    lab.run(demand=OperatorRequest(compromised=True))
    new = (lab.vault.current(PATH) or {})[FIELD]
    lab.vault.put(PATH, {"OTHER": "stays", FIELD: f"A={old}\nB={new}"})
    lab.excused.add(lab.served_hash() or "")
    lab.account.keys[leaked] = replace(lab.account.keys[leaked], disabled=False)
    lab.live(timedelta(hours=2))
    assert not lab.account.accepts(leaked)
    assert lab.account.accepts(Secret(new).sha256())
    told = rotate_key(operation(lab.context, lab.targets[0]), OperatorRequest(compromised=True))
    assert "`rotator leaked`" in told.detail, "nobody knows which of them leaked"


def test_a_key_works_again_once_its_end_date_is_lifted_even_if_its_ledger_was_lost() -> None:
    lab = Lab()
    lab.run()
    app, served = lab.targets[0], lab.served_hash() or ""
    lab.excused.add(served)
    lab.targets = (replace(app, key=replace(app.key, ends=lab.clock.now())),)
    lab.run()
    assert not working(lab)
    lab.vault.forget("state/targets/app")
    lab.run(full=True)
    lab.targets = (app,)
    lab.run(full=True)
    assert working(lab) == {served}


def test_a_limit_holds_although_a_field_outside_of_the_configuration_has_the_key() -> None:
    lab, key = shared()
    configure(lab, "app")
    lab.run(full=True)
    lab.targets = (replace(lab.targets[0], key=KeySettings(limit=5.0)),)
    lab.run(full=True)
    assert lab.account.keys[key].limit == 5.0


def test_a_key_that_stays_costs_no_read_of_the_other_fields_that_hold_it() -> None:
    lab, _ = shared()
    configure(lab, "app")
    lab.run(full=True)
    calls: list[str] = []
    lab.faults.before_each = lambda service, name, _: calls.append(f"{service}.{name}")
    lab.run()
    assert "vault.metadata" in calls
    assert "vault.read" not in calls, "there may be 10,000 of them"
