"""Renders cli.md, the command reference, from the help texts and options of the commands.

It does not use click's formatter, whose output depends on the width of the terminal.
"""

import inspect
import re
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence

import click

from rotator.cli.app import COMMAND_SECTIONS, cli

LINE_WIDTH = 100
UNWRAPPED_MARKER = "\b\n"
"""Starts a paragraph of a help text that click prints as it is, such as the examples."""

MIN_COMMANDS_SHARING = 3
"""An option that this many commands describe in the same words is explained only once."""

HelpRecord = tuple[str, str]
"""An option's flags and its help text."""

INTRODUCTION = """\
# Commands

This page lists every command with its options and examples. It is generated from the text that
`rotator help COMMAND` prints. A command that lists no exit codes of its own uses the
[common exit codes](json.md#exit-codes)."""


def render_cli_reference() -> str:
    """Return the text of cli.md."""
    # click caches each help option, so other settings would remove `-h` for the whole process.
    root = click.Context(cli, info_name="rotator", **cli.context_settings)
    contexts = list(_iter_subcommands(root))
    shared = _find_shared_options(contexts)
    blocks = [INTRODUCTION, _render_overview(), "## Global options", *_render_command(root, [])]
    blocks += ["## Shared options", "Each command below names the shared options that it accepts."]
    blocks.append(_render_options(shared))
    for context in contexts:
        level = "##" if context.parent is root else "###"
        blocks += [f"{level} {_command_name(context)}", *_render_command(context, shared)]
    return "\n\n".join(blocks) + "\n"


def _list_options(context: click.Context) -> list[HelpRecord]:
    options = (option for option in context.command.params if isinstance(option, click.Option))
    return [record for option in options if (record := option.get_help_record(context))]


def _find_shared_options(contexts: Sequence[click.Context]) -> list[HelpRecord]:
    """Return the options that several commands share. A flag has at most one shared meaning."""
    counts = Counter(record for context in contexts for record in _list_options(context))
    shared: dict[str, HelpRecord] = {}
    for record, count in counts.most_common():
        if count >= MIN_COMMANDS_SHARING:
            shared.setdefault(_long_flag(record), record)
    return [shared[flag] for flag in sorted(shared)]


def _long_flag(record: HelpRecord) -> str:
    flags, _ = record
    return next(word.rstrip(",") for word in flags.split() if word.startswith("--"))


def _iter_subcommands(parent: click.Context) -> Iterator[click.Context]:
    """Yield a context for each visible command below a group, depth first."""
    if not isinstance(parent.command, click.Group):
        return
    for name in parent.command.list_commands(parent):
        command = parent.command.get_command(parent, name)
        if command is not None and not command.hidden:
            context = click.Context(command, parent, name)
            yield context
            yield from _iter_subcommands(context)


def _command_name(context: click.Context) -> str:
    parent = f"{_command_name(context.parent)} " if context.parent else ""
    return f"{parent}{context.info_name}"


def _render_overview() -> str:
    rows = [
        (title if index == 0 else "", f"[`{name}`](#rotator-{name})", summary)
        for title, commands in COMMAND_SECTIONS.items()
        for index, (name, (_, summary)) in enumerate(commands.items())
    ]
    return _render_table(("task", "command", "summary"), rows)


def _render_command(context: click.Context, shared: Sequence[HelpRecord]) -> Iterator[str]:
    """Yield the Markdown blocks of a command: summary, usage, description, options and examples."""
    command = context.command
    summary, *paragraphs = inspect.cleandoc(command.help or "").split("\n\n")
    usage = " ".join([_command_name(context), *command.collect_usage_pieces(context)])
    yield _render_prose(summary)
    yield f"```text\n{usage}\n```"
    yield from (_render_prose(text) for text in paragraphs if not text.startswith(UNWRAPPED_MARKER))
    records = _list_options(context)
    if own := [record for record in records if record not in shared]:
        yield _render_options(own)
    if flags := [f"`{_long_flag(record)}`" for record in records if record in shared]:
        yield f"[Shared options](#shared-options): {', '.join(flags)}."
    for text in paragraphs:
        if text.startswith(UNWRAPPED_MARKER):
            yield _render_unwrapped(text.removeprefix(UNWRAPPED_MARKER))


def _render_options(records: Sequence[HelpRecord]) -> str:
    rows = [(_render_flags(flags), _mark_code(text)) for flags, text in records]
    return _render_table(("option", "meaning"), rows)


def _render_flags(flags: str) -> str:
    """Format an option. Choices are listed without pipes, which would end the table cell."""
    if match := re.fullmatch(r"(.+) \[(.+\|.+)\]", flags):
        return f"`{match[1]}` " + ", ".join(f"`{choice}`" for choice in match[2].split("|"))
    return f"`{flags}`"


def _render_unwrapped(text: str) -> str:
    """Render a titled block of a help text, such as the examples or the exit codes."""
    title, _, body = text.partition("\n")
    if not title.endswith(":"):
        return f"```text\n{textwrap.dedent(text)}\n```"
    language = "sh" if title == "Examples:" else "text"
    return f"{_render_prose(title)}\n\n```{language}\n{textwrap.dedent(body)}\n```"


def _render_prose(text: str) -> str:
    return textwrap.fill(
        _mark_code(text), LINE_WIDTH, break_long_words=False, break_on_hyphens=False
    )


def _mark_code(text: str) -> str:
    """Join the lines of a text, and format its options, TOML tables and patterns as code."""
    code = r"`[^`]*`|(?<![\w-])--[a-z][a-z-]*|\[\[?[a-z]+\]\]?(?= (?:table|section))|[\w/.-]*\*[\w/*-]*"
    return re.sub(code, lambda match: f"`{match[0].strip('`')}`", " ".join(text.split()))


def _render_table(header: tuple[str, ...], rows: Sequence[tuple[str, ...]]) -> str:
    first, *others = (
        "| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |"
        for row in (header, *rows)
    )
    return "\n".join([first, "|---" * len(header) + "|", *others])
