"""Edits of a configuration's text change one setting, and no comment or layout."""

import tomllib

import pytest

from rotator.config import editor, toml_edit
from rotator.config.generator import IMPORTED_FROM_COMMENT

BEFORE = '[[target]]\nname = "other"\nsecret = "s/o"\n\n[policy.a]\n\n[[target]]  # mine\n  secret = "s/a"  # here\n'
AFTER = "\n# about the key\n[target.key]\nlimit = 5\n"


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("", '  files = ["/n"]\n'),
        ("files = []\n", 'files = ["/n"]\n'),
        ("files = ['/a']  # why\n", "files = ['/a', \"/n\"]  # why\n"),
        ('files = [\n  "/a",  # why\n]\n', 'files = [\n  "/a",  # why\n  "/n",\n]\n'),
        ('files = [\n  "/a"  # why\n]\n', 'files = [\n  "/a",  # why\n  "/n",\n]\n'),
        ('files = [\n  "/a"]\n', 'files = [\n  "/a", "/n"]\n'),
    ],
)
def test_a_file_is_added_in_the_style_of_the_array(old, new, newline):
    old, new = ((BEFORE + text + AFTER).replace("\n", newline) for text in (old, new))
    assert toml_edit.append_element(old, ("target", 1, "files"), "/n") == new


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize("last", ['env = "B"  # why\n', '[notify.to.inner]\nname = "B"\n'])
def test_an_array_of_tables_gets_another_table_after_its_last(last, newline):
    before = f'[[notify.to]]\nenv = "A"\n\n[policy.a]\n\n[[notify.to]]\n{last}'
    added = '\n[[notify.to]]\nfile = "/n"\n'
    old, new = ((before + text + AFTER).replace("\n", newline) for text in ("", added))
    assert toml_edit.append_element(old, ("notify", "to"), {"file": "/n"}) == new


@pytest.mark.parametrize(
    ("old", "position", "new"),
    [
        (f'{IMPORTED_FROM_COMMENT}\nimported_from = ["/#"]\n', 0, ""),
        ('# why\nimported_from = [\n  "/a",\n]\n', 0, "# why\n"),
        ('imported_from = ["/a"]  # why\n', 0, "imported_from = []  # why\n"),
        ('imported_from = ["/a", "/b"]\n', 0, 'imported_from = ["/b"]\n'),
        ('imported_from = ["/a", "/b"]\n', 1, 'imported_from = ["/a"]\n'),
        ('imported_from = [\n "/a", # why\n "/b",\n]\n', 1, 'imported_from = [\n "/a", # why\n]\n'),
        (
            'imported_from = [\n "/a", # why\n "/b",\n]\n',
            0,
            'imported_from = [\n # why\n "/b",\n]\n',
        ),
    ],
)
def test_an_imported_file_is_removed_without_the_operators_comments(old, position, new):
    assert editor.remove_imported_file(BEFORE + old + AFTER, 1, position) == BEFORE + new + AFTER


def test_a_hook_keeps_every_character_and_is_recognized_after_an_update():
    text = 'it\'s "a" $HOME `b` \\n ]] # é\U0001f511 \x7f\x1b\t\n'
    hook = editor.ShellHook("app", text, text, text, text)
    document = toml_edit.append_table('[[hook]]\non = "published"', editor.render_hook(hook))
    table = tomllib.loads(document)["hook"][1]
    assert (table["call"], table["directory"], table["path"]) == (["sh", "-c", text], text, text)
    document = document.replace('"5m"', '"9m"  # slow')
    updated = editor.update_hook(document, 1, editor.ShellHook("app", "new", "/d", "/bin", text))
    changes = {"call": ["sh", "-c", "new"], "directory": "/d", "path": "/bin", "timeout": "9m"}
    assert tomllib.loads(updated)["hook"][1] == table | changes
    assert editor.read_hook_labels(updated) == ("", editor.render_hook_label(text))
