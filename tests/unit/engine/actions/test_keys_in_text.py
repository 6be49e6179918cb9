"""Rotation of a key that is embedded in other text, such as JSON or an environment file."""

from datetime import timedelta
from typing import Any

import pytest

from rotator.core.keys.model import KeyLimit, NewKeySpec
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.core.target import KeySettings
from rotator.engine.operations.rollback import roll_back_key
from tests.support.engine.harness import PATH, EngineHarness, operation, target
from tests.support.engine.invariants import FIELD, extract_key, text_around_key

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


def _put(harness: EngineHarness, value: Any) -> None:
    harness.vault.put(PATH, {"OTHER": "stays", FIELD: value})


def _value(harness: EngineHarness) -> Any:
    return (harness.vault.current(PATH) or {})[FIELD]


@pytest.mark.parametrize("form", TEXTS.values(), ids=TEXTS)
def test_a_key_embedded_in_text_is_adopted_and_only_the_key_is_replaced(
    form: Any,
) -> None:
    harness = EngineHarness((target(key=KeySettings()),))
    limit = KeyLimit(50.0, "monthly", include_byok=False)
    created = harness.account.make(
        NewKeySpec("by hand", limit=limit.amount, limit_reset=limit.reset)
    )
    _put(harness, _filled(form, created.secret.reveal()))
    harness.run(full=True)
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.served is not None
    assert ledger.served.hash == created.key.hash
    harness.run_for(timedelta(days=2))
    served = harness.served_hash()
    assert served not in (None, created.key.hash)
    assert created.key.hash in harness.account.deleted
    assert limit.matches_key(harness.account.keys[served or ""])
    assert _value(harness) == _filled(form, extract_key(_value(harness)))
    harness.check_steady_state()


def test_a_rollback_puts_the_old_key_into_the_current_text() -> None:
    harness = EngineHarness()
    harness.run()
    old = harness.served_hash()
    harness.clock.advance(timedelta(hours=12))
    harness.run()
    _put(harness, f'{{"key": "{_value(harness)}"}}')
    assert roll_back_key(operation(harness.context, harness.targets[0]), None).new == old
    assert harness.served_hash() == old
    assert text_around_key(_value(harness)) == text_around_key(
        f'{{"key": "{extract_key(_value(harness))}"}}'
    )


def test_a_text_that_changed_while_its_key_was_replaced_keeps_the_change() -> None:
    harness = EngineHarness()
    harness.run()
    key = _value(harness)
    _put(harness, f"KEY={key}")
    harness.run()
    harness.clock.advance(timedelta(hours=12))
    harness.account.on_make = lambda _: _put(harness, f"# new\nKEY={key}")
    harness.run()
    assert harness.served_hash() != key
    assert _value(harness) == f"# new\nKEY={extract_key(_value(harness))}"


def test_a_text_with_a_key_of_another_account_stays_foreign_and_only_the_key_is_overwritten() -> (
    None
):
    harness = EngineHarness()
    _put(harness, f"KEY=sk-or-v1-{'f' * 64}")
    harness.exempt_keys.add(harness.served_hash() or "")
    harness.run(full=True)
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.foreign is not None
    harness.run_for(timedelta(days=1))
    assert _value(harness) == f"KEY=sk-or-v1-{'f' * 64}"
    harness.run(request=OperatorRequest(overwrite_foreign=True))
    assert harness.account.accepts(harness.served_hash() or "")
    assert _value(harness) == f"KEY={extract_key(_value(harness))}"


def test_an_old_key_is_not_disabled_while_the_text_contains_it_next_to_another_key() -> None:
    harness = EngineHarness()
    harness.run()
    old = _value(harness)
    harness.clock.advance(timedelta(hours=12))
    harness.run()
    _put(harness, f"A={old}\nB={_value(harness)}")
    harness.exempt_keys.add(harness.served_hash() or "")
    harness.run_for(timedelta(days=2))
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.foreign is not None
    assert ledger.foreign.several
    assert all(map(harness.account.accepts, harness.account.keys))
    assert harness.account.deleted == []
    assert harness.reports["app"].plan is not None
    assert harness.reports["app"].plan.findings[0].reason is Reason.FOREIGN_VALUE
