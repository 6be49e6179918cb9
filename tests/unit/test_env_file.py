"""A rotation changes only the key in a file, however an operator has edited that file."""

import pytest

from rotator.env_file import (
    find_invalid_line,
    find_systemd_difference,
    parse_env_file,
    update_env_file,
)

OLD, NEW = f"sk-or-v1-{'0123' * 16}", f"sk-or-v1-{'cdef' * 16}"

LAYOUTS = {
    "comments": "# billing\n\nKEY={key}  # rotated\n; for systemd: a=b\n",
    "double quotes": 'KEY="{key}"\n',
    "single quotes": "KEY='{key}'\nOTHER='a # b'\n",
    "export": "  export KEY = {key}\n",
    "crlf": "A=1\r\n\r\nKEY={key}\r\n",
    "bom": "\ufeffKEY={key}\n",
    "no final newline": "A=1\nKEY={key}",
    "references": 'URL=${{HOST}}/v1\nPRICE="$5"\nKEY={key}\n',
    "duplicates": "KEY={key}\nA=1\nKEY={key}\nA=2\n",
    "inside a longer value": 'KEY="Bearer {key} for $USER"\n',
    "overridden": 'KEY=placeholder\nKEY="Bearer {key} for $USER"\n',
    "inside json": 'KEY=\'{{"key": "{key}"}}\'\n',
    "multi-line value": 'PEM="a\nKEY=b\n"\nKEY={key}\n',
}


@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_only_the_key_changes(layout):
    text = layout.format(key=OLD)
    fields = parse_env_file(text)
    assert find_invalid_line(text) is None
    assert update_env_file(text, fields) == text
    rotated = fields | {"KEY": fields["KEY"].replace(OLD, NEW)}
    assert update_env_file(text, rotated) == layout.format(key=NEW)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("\nexport KEY=\r\n", "\nexport KEY=new\r\n"),
        ('export KEY="" # empty\n', "export KEY=new # empty\n"),
        ("KEY=placeholder\nKEY=old\n", "KEY=new\nKEY=new\n"),
        ("# a\r\n# b", "# a\r\n# b\r\nKEY=new\r\n"),
    ],
)
def test_a_first_key_keeps_the_layout(before, after):
    assert update_env_file(before, {"KEY": "new"}) == after


def test_a_value_cannot_add_an_assignment():
    assert update_env_file("", {"A": "1\nB=2", "C": "a b", "d-e": "1"}) == "C='a b'\n"


def test_a_missing_quote_is_found():
    assert find_invalid_line(f'A=1\n\n\nKEY="{OLD}\nB=2\n') == 4


@pytest.mark.parametrize(
    ("text", "difference"),
    [
        ("# a\n\n  export KEY=x\n", "`export`"),
        ("KEY=x  # a\r\n", "comment"),
        ('KEY="x"# a', "comment"),
        ("# a\nKEY=x\n# b\nexport A=1 # c\n", None),
        ("KEY='x # a'\n", None),
        ("KEY=x#a\n", None),
        ("export KEY=old\nKEY=x\n", None),
        ("KEY=x\nexport KEY\n", None),
        ("# KEY=x\n", None),
    ],
)
def test_a_line_that_systemd_misreads_is_recognized(text, difference):
    found = find_systemd_difference(text, "KEY")
    assert found is None if difference is None else difference in found
