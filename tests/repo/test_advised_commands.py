"""Each command that a message, a help text or a docstring quotes exists, with its options."""

import ast
import re
from collections.abc import Iterator

import click
import pytest

from rotator.cli.app import COMMANDS, cli
from tests.support.command_line import run_cli
from tests.support.modules import product_files
from tests.support.paths import ROOT

QUOTED_COMMAND = re.compile(rf"(?:`rotator |^rotator (?=(?:{'|'.join(COMMANDS)}) ))([^`|\n]+)")
"""A command in backticks, or a string that begins with one, for a message to quote later."""

PLACEHOLDER = re.compile(r"[A-Z{\[]")


def list_strings(node: ast.AST) -> Iterator[str]:
    """Yield the string literals below a node, with a placeholder for each field of an f-string."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(
            part.value if isinstance(part, ast.Constant) else "VALUE" for part in node.values
        )
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    for child in ast.iter_child_nodes(node):
        if not (isinstance(node, ast.JoinedStr) and isinstance(child, ast.Constant)):
            yield from list_strings(child)


def find_unknown_word(arguments: str) -> str | None:
    """Return the first subcommand or long option that the command line does not have, or None."""
    context = click.Context(cli)
    command: click.Command = cli
    options = {"--help", *(name for option in cli.params for name in option.opts)}
    for word in re.sub(r"--config \S+", "", arguments).split():
        if PLACEHOLDER.search(word):
            if isinstance(command, click.Group):
                return None  # It may stand for a subcommand.
        elif word.startswith("--"):
            if word.partition("=")[0] not in options:
                return word
        elif isinstance(command, click.Group):
            if (subcommand := command.get_command(context, word)) is None:
                return word
            command = subcommand
            options |= {name for each in command.params for name in each.opts + each.secondary_opts}
    return None


@pytest.mark.parametrize(
    ("arguments", "unknown"),
    [
        ("customer end VALUE --yes", None),
        ("customer remove VALUE", "remove"),
        ("rotate NAME --revoke", "--revoke"),
        ("refresh", "refresh"),
    ],
)
def test_an_unknown_subcommand_or_option_is_found(arguments: str, unknown: str | None) -> None:
    assert find_unknown_word(arguments) == unknown


def test_each_quoted_command_exists() -> None:
    quoted = [
        (str(file.relative_to(ROOT)), arguments)
        for file in product_files()
        if re.search(r'[`"]rotator ', source := file.read_text())
        for text in list_strings(ast.parse(source))
        for arguments in QUOTED_COMMAND.findall(text)
    ]
    assert len(quoted) > 200
    assert [entry for entry in quoted if find_unknown_word(entry[1])] == []


def test_each_quoted_link_to_the_manual_opens() -> None:
    links = {
        " ".join(link.split())
        for file in product_files()
        if "`rotator docs" in (source := file.read_text())
        for text in list_strings(ast.parse(source))
        for link in re.findall(r"`rotator (docs\s[^`]+)`", text)
        if not PLACEHOLDER.search(link)
    }
    assert {"docs runbook old-key-in-use", "docs vault run-staging-and-production"} <= links
    assert [link for link in links if run_cli(*link.split()).exit_code] == []
