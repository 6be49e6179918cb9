"""The TOML setter changes one value in any of TOML's forms, and keeps the rest of the text."""

import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rotator.config import toml_edit
from rotator.config.toml_edit import TomlEditError, append_table, remove_value, set_value
from rotator.config.toml_positions import index_key_lines

newlines = pytest.mark.parametrize("newline", ["\n", "\r\n"], ids=["LF", "CRLF"])


def split_path(path):
    return tuple(int(key) if key.isdigit() else key for key in path.split("."))


@newlines
@pytest.mark.parametrize(
    ("old", "path", "value", "new"),
    [
        ("[a]\nb = 1  # why\nc = 2\n", "a.b", 5, "[a]\nb = 5  # why\nc = 2\n"),
        ("[a]\nb = true\n", "a.b", "x", '[a]\nb = "x"\n'),
        ("[a]  # why\n\n[c]\n", "a.b", 5, "[a]  # why\nb = 5\n\n[c]\n"),
        ("[a]\n  c = 1 # c\n# d\n[d]\n", "a.b", 5, "[a]\n  c = 1 # c\n  b = 5\n# d\n[d]\n"),
        ("[a]\nc = 1", "a.b", 5, "[a]\nc = 1\nb = 5\n"),
        ("[a]\nc = [\n1,\n]\n[a.d]\n", "a.b", 5, "[a]\nc = [\n1,\n]\nb = 5\n[a.d]\n"),
        ("a.c = 1\nd = 2\n", "a.b", 5, "a.c = 1\na.b = 5\nd = 2\n"),
        ("'a' . c = {d = 1}\n", "a.b", 5, "'a' . c = {d = 1}\na.b = 5\n"),
        ("[p]\na.c = 1\nd.c = 2\n", "p.a.b", 5, "[p]\na.c = 1\na.b = 5\nd.c = 2\n"),
        ("a = { c = 1 }  # why\n", "a.b", 5, "a = { c = 1, b = 5 }  # why\n"),
        ("a = {}\n", "a.b.c", 5, "a = { b.c = 5 }\n"),
        ("a = { b.c = 1, e = 2 }\n", "a.b.d", 5, "a = { b.c = 1, b.d = 5, e = 2 }\n"),
        ("t = [{}, { a = 1 }]\n", "t.0.b", 5, "t = [{ b = 5 }, { a = 1 }]\n"),
        ("c = 1\n", "a.b", 5, "c = 1\n\n[a]\nb = 5\n"),
        ("[a.c]\nd = 1\n", "a.b", 5, "[a.c]\nd = 1\n\n[a]\nb = 5\n"),
        ("[p.a]\n", "p.my own.b", 5, '[p.a]\n\n[p."my own"]\nb = 5\n'),
        ("[[t]]\n[[h]]\n[[t]]\n", "t.0.k.b", 5, "[[t]]\nk.b = 5\n[[h]]\n[[t]]\n"),
        ("[[t]]\n[t.k]\n[[t]]\n", "t.0.k.b", 5, "[[t]]\n[t.k]\nb = 5\n[[t]]\n"),
        ("[a]\nc = '''\n[a]\n'''\n", "a.b", 5, "[a]\nc = '''\n[a]\n'''\nb = 5\n"),
        ("a = { b = 1 } # why\n", "a", {"c": [1.5]}, "a = { c = [1.5] } # why\n"),
        ("a.b = 1  # why\nd = 2\n", "a", {"c": 5}, "# why\na.c = 5\nd = 2\n"),
        ("x = { a.b = 1 }\n", "x.a", {"c": 5}, "x = { a.c = 5 }\n"),
        ("[a]\nm = 1\n[a.b]\nc = 1\n", "a", {"m": 2}, "[a]\nm = 2\n"),
        ("[a]\nc = 1\n[a.b]\nd = 1\n", "a.b", "x", '[a]\nc = 1\nb = "x"\n'),
    ],
)
def test_a_value_is_set_in_the_form_of_its_table(old, path, value, new, newline):
    edited = set_value(old.replace("\n", newline), split_path(path), value)
    assert edited == new.replace("\n", newline)


@newlines
@pytest.mark.parametrize(
    ("old", "path", "new"),
    [
        ("a = 1\nb = 2\n", "a", "b = 2\n"),
        ("a = 1  # why\n", "a", "# why\n"),
        ("a.b = 1\nc = 2\na.d = { e = 3 }\n", "a", "c = 2\n"),
        ("a = { b = 1, c = 2 }\n", "a.b", "a = { c = 2 }\n"),
        ("a = { b = 1, c.d = 2, c.e = { f = 3 } }\n", "a.c", "a = { b = 1 }\n"),
        ("a = [1, 2]\n", "a.1", "a = [1]\n"),
        ("[[t]]\na = 1\n[t.k]\n[[h]]\n[[t]]\na = 2\n", "t.0", "[[h]]\n[[t]]\na = 2\n"),
    ],
)
def test_a_value_is_removed_with_all_its_statements(old, path, new, newline):
    edited = remove_value(old.replace("\n", newline), split_path(path))
    assert edited == new.replace("\n", newline)


DOCUMENT = """\
# 1
a.b = "#"  # 2
a.c.d = 1979-05-27 07:32:00
i = { j = 1, k.l = [1, { m = 2 }], k.n = {} }  # 3

[p]  # 4
  "q r".s = '''
[[t]]'''
[p.u.v]
w = false  # 5

[[t]]  # 6
[t.k]
x = 1.5
[[h]]
[[t]]
y = 0"""
KEYS = [path for path in index_key_lines(DOCUMENT) if isinstance(path[-1], str)]
TABLES = ["a", "a.c", "i", "i.k", "i.k.l.1", "i.k.n", "p", "p.u", "p.u.v", "t.0", "t.0.k", "h.0"]
VALUES = st.recursive(
    st.text() | st.integers() | st.booleans() | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.text(), inner, max_size=2),
    max_leaves=4,
)


@pytest.mark.slow
@given(
    path=st.sampled_from([*KEYS, *((*split_path(table), "new") for table in TABLES)]),
    value=VALUES,
    newline=st.sampled_from(["\n", "\r\n"]),
)
def test_any_value_can_be_set_anywhere_and_no_comment_is_lost(path, value, newline):
    edited = set_value(DOCUMENT.replace("\n", newline), path, value)
    parsed = tomllib.loads(edited)
    for key in path:
        parsed = parsed[key]
    assert parsed == value
    assert all(f"# {number}{newline}" in edited for number in range(1, 7))
    assert edited.count("\n") == edited.count(newline)


@pytest.mark.parametrize("rendered", ["6", "5\nc = 1", "5 5"], ids=["wrong", "extra", "invalid"])
def test_an_edit_is_refused_unless_it_parses_to_the_intended_document(monkeypatch, rendered):
    monkeypatch.setattr(toml_edit, "render_inline", lambda value: rendered)
    with pytest.raises(TomlEditError, match=r"cannot change a\.b "):
        set_value("[a]\n", ("a", "b"), 5)


def test_a_table_is_not_appended_to_an_array_of_inline_tables():
    with pytest.raises(TomlEditError, match=r"as \[\[hook\]\] tables"):
        append_table("hook = []\n", "[[hook]]")
