"""Rotation of a key that is embedded in other text, such as JSON or an environment file."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from rotator.core.keys.model import KeyLimit, NewKeySpec
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.core.target import KeySettings
from rotator.engine.operations.rollback import roll_back_key
from tests.unit.engine.harness import PATH, Lab, operation, target
from tests.unit.engine.invariants import FIELD, extract_key, text_around_key

TEXTS: dict[str, Any] = {
    "a line break": "{}\n",
    "quotes": '"{}"',
    "a variable": "OPENROUTER_API_KEY={}\r\n",
    "JSON": '{"llm": {"key": "{}"}, "port": 80}',
    "an object": {"llm": {"key": "{}"}, "port": 80},
}


def _filled(form: Any, key: str) -> Any:
    if isinstance(form, str):
        return form.replace("{}", key)
    return {"llm": {"key": key}, "port": 80}


def _put(lab: Lab, value: Any) -> None:
    lab.vault.put(PATH, {"OTHER": "stays", FIELD: value})


def _value(lab: Lab) -> Any:
    return (lab.vault.current(PATH) or {})[FIELD]


@pytest.mark.parametrize("form", TEXTS.values(), ids=TEXTS)
def test_a_key_embedded_in_text_is_adopted_and_only_the_key_is_replaced(
    form: Any,
) -> None:
    lab = Lab((target(key=KeySettings()),))
    limit = KeyLimit(50.0, "monthly", include_byok=False)
    made = lab.account.make(NewKeySpec("by hand", limit=limit.amount, limit_reset=limit.reset))
    _put(lab, _filled(form, made.secret.reveal()))
    lab.run(full=True)
    book = lab.ledger()
    assert book is not None
    assert book.served is not None
    assert book.served.hash == made.key.hash
    lab.live(timedelta(days=2))
    served = lab.served_hash()
    assert served not in (None, made.key.hash)
    assert made.key.hash in lab.account.deleted
    assert limit.matches_key(lab.account.keys[served or ""])
    assert _value(lab) == _filled(form, extract_key(_value(lab)))
    lab.check_at_rest()


def test_a_rollback_puts_the_old_key_into_the_current_text() -> None:
    lab = Lab()
    lab.run()
    old = lab.served_hash()
    lab.clock.advance(timedelta(hours=12))
    lab.run()
    _put(lab, f'{{"key": "{_value(lab)}"}}')
    assert roll_back_key(operation(lab.context, lab.targets[0]), None).new == old
    assert lab.served_hash() == old
    assert text_around_key(_value(lab)) == text_around_key(
        f'{{"key": "{extract_key(_value(lab))}"}}'
    )


def test_a_text_that_changed_while_its_key_was_replaced_keeps_the_change() -> None:
    lab = Lab()
    lab.run()
    key = _value(lab)
    _put(lab, f"KEY={key}")
    lab.run()
    lab.clock.advance(timedelta(hours=12))
    lab.account.on_make = lambda _: _put(lab, f"# new\nKEY={key}")
    lab.run()
    assert lab.served_hash() != key
    assert _value(lab) == f"# new\nKEY={extract_key(_value(lab))}"


def test_a_text_with_a_key_of_another_account_stays_foreign_and_only_the_key_is_overwritten() -> (
    None
):
    lab = Lab()
    _put(lab, f"KEY=sk-or-v1-{'f' * 64}")
    lab.excused.add(lab.served_hash() or "")
    lab.run(full=True)
    book = lab.ledger()
    assert book is not None
    assert book.foreign is not None
    lab.live(timedelta(days=1))
    assert _value(lab) == f"KEY=sk-or-v1-{'f' * 64}"
    lab.run(demand=OperatorRequest(overwrite_foreign=True))
    assert lab.account.accepts(lab.served_hash() or "")
    assert _value(lab) == f"KEY={extract_key(_value(lab))}"


def test_an_old_key_is_not_disabled_while_the_text_contains_it_next_to_another_key() -> None:
    lab = Lab()
    lab.run()
    old = _value(lab)
    lab.clock.advance(timedelta(hours=12))
    lab.run()
    _put(lab, f"A={old}\nB={_value(lab)}")
    lab.excused.add(lab.served_hash() or "")
    lab.live(timedelta(days=2))
    book = lab.ledger()
    assert book is not None
    assert book.foreign is not None
    assert book.foreign.several
    assert all(map(lab.account.accepts, lab.account.keys))
    assert lab.account.deleted == []
    assert lab.reports["app"].plan is not None
    assert lab.reports["app"].plan.findings[0].reason is Reason.FOREIGN_VALUE
