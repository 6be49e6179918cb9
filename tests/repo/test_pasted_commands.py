"""The guides' commands, and those that rotator prints, mean the same in zsh as in bash.

zsh is the default shell of macOS. At its prompt, `#` starts no comment, and a pattern that matches
no file is an error. The examples of `--help`, and so docs/cli.md, keep their comments.
"""

import ast
import re
from pathlib import Path

import pytest

from tests.support.modules import product_files
from tests.support.paths import ROOT

PAGES = sorted(
    page
    for folder in (".", "docs", "contributing", "deploy", "tests")
    for page in (ROOT / folder).glob("*.md")
    if page.name != "cli.md"
)

SHELL_BLOCK = re.compile(r"^ *```(?:sh|bash|shell)\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)
HERE_DOCUMENT = re.compile(r"<< ?'?(\w+)'?([^\n]*)\n.*?^ *\1$", re.DOTALL | re.MULTILINE)
QUOTED = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\"""", re.DOTALL)

DIFFERENCES = {
    "comment": r"(?<!\S)#",
    "unquoted pattern": r"[\w./][?\[]|\s\^",
    "unquoted variable, which zsh does not split": r"(?<!case)\s\$\{?\w",
    "read -p": r"(?<!vault )\bread (-\w+ )*-\w*p\b",
}


def find_differences(script: str) -> list[str]:
    """Return the names of the constructs in a script that zsh treats differently."""
    unquoted = QUOTED.sub("TEXT", HERE_DOCUMENT.sub(r"\2", script))
    return [name for name, pattern in DIFFERENCES.items() if re.search(pattern, unquoted)]


@pytest.mark.parametrize(
    ("script", "differs"),
    [
        ("rotator selftest  # rotator's assumptions", True),
        ("# a comment\nrotator run", True),
        ("cat <<'END'  # a comment\ntext\nEND", True),
        ("curl http://127.0.0.1/query?name=up", True),
        ("pipx install .[dev]", True),
        ("rotator rotate $names", True),
        ("read -rsp Token: token", True),
        ("""echo ' # text' "$name # text" secret/app#FIELD""", False),
        ("cat <<'END'\n# text\nEND", False),
    ],
)
def test_a_difference_between_the_shells_is_found(script: str, differs: bool) -> None:
    assert bool(find_differences(script)) == differs


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_each_shell_block_can_be_pasted_into_zsh(page: Path) -> None:
    scripts = SHELL_BLOCK.findall(page.read_text(encoding="utf-8"))
    assert {script: names for script in scripts if (names := find_differences(script))} == {}


def test_the_notes_of_the_chart_have_no_comment() -> None:
    assert " # " not in (ROOT / "deploy/helm/templates/NOTES.txt").read_text(encoding="utf-8")


def test_no_printed_command_has_a_comment() -> None:
    commented = []
    for file in product_files():
        if file.is_relative_to(ROOT / "rotator/cli"):
            nodes = list(ast.walk(ast.parse(file.read_text(encoding="utf-8"))))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            literals = (node for node in nodes if isinstance(node, ast.Constant))
            commented += [
                f"{file.relative_to(ROOT)}:{literal.lineno}"
                for literal in literals
                if literal not in docstrings and " # " in str(literal.value)
            ]
    assert commented == []
