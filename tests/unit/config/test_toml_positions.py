"""Finding the line of every key and array element in a TOML document."""

import json
import tomllib
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rotator.config import toml_positions
from rotator.config.toml_edit import set_value
from rotator.config.toml_positions import KeyPath, find_line, index_key_lines

DOCUMENT = '''\
# [not.a.table]
instance = "prod" # = [[no]]
"quoted.key" = 1

[openrouter]
management_key = { file = "/a#b", 'x y' = "}" }
a.b.c = 1
text = """
[fake]
key = "\\"""
"""
literal = \'\'\'
[[target]]
\'\'\'

[policy."Fast One".drain]
then = "keep"

[[target]]
name = 'a]'
windows = [
  "mon 09:00-10:00", # ]
  "tue 09:00-10:00",
]
  [target.key]
  limit = 1_000.5

[[target]]
name = "b"
key.limit = 2
dates = [1979-05-27T07:32:00Z, 1979-05-27]
'''


def test_every_kind_of_key_is_found_on_its_line() -> None:
    tomllib.loads(DOCUMENT)  # or the test would prove nothing
    expected: dict[KeyPath, int] = {
        ("instance",): 2,
        ("quoted.key",): 3,
        ("openrouter",): 5,
        ("openrouter", "management_key"): 6,
        ("openrouter", "management_key", "file"): 6,
        ("openrouter", "management_key", "x y"): 6,
        ("openrouter", "a"): 7,
        ("openrouter", "a", "b"): 7,
        ("openrouter", "a", "b", "c"): 7,
        ("openrouter", "text"): 8,
        ("openrouter", "literal"): 12,
        ("policy",): 16,
        ("policy", "Fast One"): 16,
        ("policy", "Fast One", "drain"): 16,
        ("policy", "Fast One", "drain", "then"): 17,
        ("target",): 19,
        ("target", 0): 19,
        ("target", 0, "name"): 20,
        ("target", 0, "windows"): 21,
        ("target", 0, "windows", 0): 22,
        ("target", 0, "windows", 1): 23,
        ("target", 0, "key"): 25,
        ("target", 0, "key", "limit"): 26,
        ("target", 1): 28,
        ("target", 1, "name"): 29,
        ("target", 1, "key"): 30,
        ("target", 1, "key", "limit"): 30,
        ("target", 1, "dates"): 31,
        ("target", 1, "dates", 0): 31,
        ("target", 1, "dates", 1): 31,
    }
    assert index_key_lines(DOCUMENT) == expected
    assert index_key_lines(DOCUMENT.replace("\n", "\r\n")) == expected


def test_a_missing_key_gets_the_line_of_its_closest_parent() -> None:
    lines = index_key_lines(DOCUMENT)
    assert find_line(lines, ("target", 1, "key", "expires_in")) == 30
    assert find_line(lines, ("vault", "address")) is None


KEYS = st.text(alphabet="ab.- \"'\\#é", min_size=1, max_size=4)
SCALARS = st.one_of(
    st.booleans(),
    st.integers(-9, 9),
    st.text(alphabet="a\"'\\[]{}#=,\n\té", max_size=8),
)
VALUES = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=6,
)
DOCUMENTS = st.dictionaries(
    KEYS,
    VALUES | st.lists(st.dictionaries(KEYS, VALUES, max_size=3), min_size=1, max_size=3),
    max_size=4,
)


def quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def format_toml_value(value: object) -> str:
    """Format a value as single-line TOML."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str):
        return quote(value)
    if isinstance(value, list):
        return f"[{', '.join(map(format_toml_value, value))}]"
    if isinstance(value, dict):
        return f"{{{', '.join(f'{quote(key)} = {format_toml_value(item)}' for key, item in value.items())}}}"
    return str(value)


def value_paths(value: object, path: KeyPath) -> Iterator[KeyPath]:
    """Yield the path of a value and the paths of all values nested in it."""
    yield path
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from value_paths(inner, (*path, key))
    elif isinstance(value, list):
        for index, inner in enumerate(value):
            yield from value_paths(inner, (*path, index))


@pytest.mark.slow
@given(DOCUMENTS, st.booleans())
def test_any_generated_document_is_indexed_completely(
    document: dict[str, object], tables: bool
) -> None:
    lines: list[str] = []
    expected: dict[KeyPath, int] = {}

    def write(key: str, value: object, path: KeyPath) -> None:
        lines.append(f"{quote(key)} = {format_toml_value(value)}")
        for place in value_paths(value, (*path, key)):
            expected.setdefault(place, len(lines))

    arrays: dict[str, list[dict[str, object]]] = {}
    for key, value in document.items():
        if tables and isinstance(value, list) and value and all(isinstance(e, dict) for e in value):
            arrays[key] = value
        else:
            write(key, value, ())
    for key, elements in arrays.items():
        for index, element in enumerate(elements):
            lines.append(f"[[{quote(key)}]] # \" ' [")
            expected.setdefault((key,), len(lines))
            expected[key, index] = len(lines)
            for inner, value in element.items():
                write(inner, value, (key, index))
    text = "\n".join(lines)
    assert tomllib.loads(text) == document
    assert index_key_lines(text) == expected


@given(st.text(alphabet="ab[]{}=\"'\\#.,\n ", max_size=40))
def test_invalid_toml_does_not_crash_the_index(text: str) -> None:
    assert all(1 <= line <= text.count("\n") + 1 for line in index_key_lines(text).values())


def test_an_edit_scans_the_document_only_once(monkeypatch) -> None:
    scanned = []
    scanner = toml_positions._TomlScanner
    monkeypatch.setattr(
        toml_positions, "_TomlScanner", lambda text: scanned.append(text) or scanner(text)
    )
    set_value('[[target]]\nname = "scanned-once"\n', ("target", 0, "key", "limit"), 5)
    assert len(scanned) == 1
