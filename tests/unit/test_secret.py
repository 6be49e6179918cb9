"""`Secret` and `SecretFields` reveal plaintext only on request, and replace keys within text."""

import copy
import hashlib
import importlib
import pickle
from collections.abc import Callable

import pytest
from msgspec import Struct
from rich.pretty import pretty_repr

from rotator.secret import MaskedValue, Secret, SecretFields
from tests.support.paths import ROOT

PLAIN = "sk-or-v1-CANARY0123456789"
HOLDERS = [Secret(PLAIN), SecretFields({"KEY": PLAIN, "url": "x"})]


@pytest.mark.parametrize("holder", HOLDERS, ids=lambda holder: type(holder).__name__)
@pytest.mark.parametrize(
    "printed",
    [
        repr,
        str,
        "{}".format,
        "{!r:>40}".format,
        "%s".__mod__,
        lambda secret: f"{secret:>30}",
        pretty_repr,
        ascii,
    ],
)
def test_a_secret_prints_as_a_mask(holder: object, printed: Callable[[object], str]) -> None:
    assert "***" in printed(holder)
    assert "CANARY" not in printed(holder)


@pytest.mark.parametrize("holder", HOLDERS, ids=lambda holder: type(holder).__name__)
@pytest.mark.parametrize(
    "asked", [lambda secret: secret == "x", hash, pickle.dumps, copy.copy, copy.deepcopy]
)
def test_a_secret_cannot_be_compared_hashed_or_copied(
    holder: object, asked: Callable[[object], object]
) -> None:
    with pytest.raises(TypeError) as refusal:
        asked(holder)
    assert "CANARY" not in str(refusal.value)


def list_subclasses(base: type) -> list[type]:
    return [cls for child in base.__subclasses__() for cls in (child, *list_subclasses(child))]


def test_every_masked_struct_hides_its_fields() -> None:
    for path in (ROOT / "rotator").rglob("*.py"):
        if b"MaskedValue" in path.read_bytes():
            importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
    structs = [cls for cls in list_subclasses(MaskedValue) if issubclass(cls, Struct)]
    assert "LedgerRecord" in {cls.__name__ for cls in structs}
    for cls in structs:
        value = cls(**dict.fromkeys(cls.__struct_fields__, PLAIN))
        for printed in (repr, str, format, pretty_repr):
            assert PLAIN not in printed(value), cls


def test_a_digest_is_the_sha_256_of_the_text_in_utf_8() -> None:
    assert Secret("ключ").sha256() == hashlib.sha256("ключ".encode()).hexdigest()


def test_a_lone_surrogate_has_a_digest_too() -> None:
    assert len(Secret("\ud800").sha256()) == 64


def test_a_field_is_changed_in_a_copy_and_all_others_stay() -> None:
    before = SecretFields({"KEY": "old", "url": "x", "n": 1, "none": None})
    after = before.with_key("KEY", Secret("new"))
    assert after.reveal() == {"KEY": "new", "url": "x", "n": 1, "none": None}
    assert before.reveal()["KEY"] == "old"


def test_an_empty_or_missing_field_has_no_secret() -> None:
    fields = SecretFields({"n": 0, "none": None, "placeholder": ""})
    number = fields.get_secret("n")
    assert number is not None
    assert number.reveal() == "0"
    for nothing in ("none", "absent", "placeholder"):
        assert fields.get_secret(nothing) is None


A, B = (f"sk-or-v1-{digit * 64}" for digit in "ab")
TEXTS = {
    "alone": "{}",
    "a final line break": "{}\n",
    "a line break of Windows": "{}\r\n",
    "spaces": "  {} ",
    "a byte-order mark": "\ufeff{}",
    "quotes": '"{}"',
    "the name of its variable": "OPENROUTER_API_KEY={}",
    "a line for a shell": "export OPENROUTER_API_KEY='{}';",
    "the header": "Authorization: Bearer {}",
    "JSON": '{{"llm": {{"key": "{}", "model": "a/b"}}, "other": "sk-live-1"}}',
    "JSON inside JSON": '{{"env": "KEY=\\n{}\\n"}}',
    "an address": "https://x:{}@openrouter.ai/",
    "a sentence": "Ours is {}.",
    "an example beside it": "# such as sk-or-v1-your-openrouter-key-here\nKEY={}",
    "twice": "A={0}\nB={0}",
}


@pytest.mark.parametrize("form", TEXTS.values(), ids=TEXTS)
def test_the_key_in_a_text_is_found_and_replaced_and_nothing_else_changes(form: str) -> None:
    text = Secret(form.format(A))
    assert text.extract_key().reveal() == A
    assert text.with_key(Secret(B)).reveal() == form.format(B)


@pytest.mark.parametrize("text", [f"{A}\n{B}", "changeme", "{}", "desk-or-chair-for-the-office"])
def test_a_text_without_exactly_one_key_is_treated_as_a_whole(text: str) -> None:
    assert Secret(text).extract_key().reveal() == text
    assert SecretFields({"KEY": text}).with_key("KEY", Secret(A)).reveal() == {"KEY": A}


def test_a_key_in_an_unknown_future_format_is_extracted_whole() -> None:
    text = Secret('KEY="sk-or-v2.abcDEF-123_456~7/8+9=="')
    assert text.extract_key().reveal() == "sk-or-v2.abcDEF-123_456~7/8+9=="


def test_a_key_inside_a_structured_field_is_replaced_in_place() -> None:
    fields = SecretFields({"llm": {"keys": [A], "n": 1.5, "é": None}, "n": 4711})
    assert fields.with_key("llm", Secret(B)).reveal()["llm"] == {"keys": [B], "n": 1.5, "é": None}
    assert fields.with_key("n", Secret(B)).reveal()["n"] == B


@pytest.mark.timeout(20)  # backtracking would take hours
@pytest.mark.parametrize("part", ["sk-or-", "sk-or-v1-", f"{A}.", "s", f"sk-or-{'a' * 64}-"])
def test_searching_the_largest_value_that_vault_accepts_takes_linear_time(part: str) -> None:
    text = Secret(part * (2**20 // len(part)))
    assert len(text.with_key(Secret(B)).reveal()) <= 2**20
