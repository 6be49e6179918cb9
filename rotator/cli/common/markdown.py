"""Lays out a page of the manual for a terminal.

Nothing is truncated and code blocks stay as they are, so that every command can be copied. rich's
Markdown renderer does neither: it cuts long words in tables, and pads and wraps code.
"""

import re
from collections.abc import Iterator
from itertools import groupby

import click

from rotator.cli.wrapping import wrap_line

_CODE_BLOCK = re.compile(r"^ *```.*\n((?:.*\n)*?) *```$", re.MULTILINE)
_PAGE_LINK = re.compile(r"\[([^\]]+)\]\(([\w-]+)\.md(?:#([^)]*))?\)")
_SECTION_LINK = re.compile(r"\[([^\]]+)\]\(#[^)]*\)")
_LIST_MARKER = re.compile(r" *(?:[*-]|\d+\.) ")


def render_markdown(text: str, columns: int) -> str:
    """Return Markdown as terminal text, with prose and tables wrapped to `columns`.

    A link to a page becomes its text and the `rotator docs` command that shows the page, or the
    section that the link names.
    """
    blocks = []
    # `split` alternates between the text around code blocks and the contents of the blocks.
    for index, part in enumerate(_CODE_BLOCK.split(text)):
        if index % 2:
            blocks.append(part.rstrip("\n"))
            continue
        prose = _SECTION_LINK.sub(r"\1", _PAGE_LINK.sub(_render_page_link, part))
        for paragraph in re.split(r"\n\s*\n", prose.strip("\n")):
            for is_table, lines in groupby(paragraph.splitlines(), lambda line: line[:1] == "|"):
                render = _render_table if is_table else _render_paragraph
                blocks.append("\n".join(render(list(lines), columns)))
    return "\n\n".join(blocks) + "\n"


def _render_page_link(link: re.Match[str]) -> str:
    text, page, anchor = link.groups()
    arguments = f"{page} {anchor}" if anchor else page
    return f"{text} (`rotator docs {arguments}`)"


def _render_paragraph(lines: list[str], columns: int) -> Iterator[str]:
    """Join the lines of each paragraph, list item or heading, and yield it wrapped to `columns`."""
    items: list[str] = []
    for line in lines:
        if not items or items[-1].startswith("#") or _LIST_MARKER.match(line):
            items.append(line)
        else:
            items[-1] += f" {line.strip()}"
    for item in items:
        marker = _LIST_MARKER.match(item)
        wrapped = wrap_line(item, columns, marker.end() if marker else 0)
        yield click.style(wrapped, bold=True) if item.startswith("#") else wrapped


def _render_table(lines: list[str], columns: int) -> Iterator[str]:
    """Yield a table's lines: aligned columns if they fit, or an indented entry for each row."""
    header, *rows = [
        [cell.strip().replace("\\|", "|") for cell in re.split(r"(?<!\\)\|", line)[1:-1]]
        for line in lines
        if line.strip("|-: ")
    ] or [[]]
    widths = [max(map(len, column)) for column in zip(header, *rows, strict=False)]
    if sum(widths) + 2 * (len(widths) - 1) <= columns:
        for row in (header, *rows):
            yield "  ".join(map(str.ljust, row, widths, strict=False)).rstrip()
        return
    for row in rows:
        yield wrap_line("".join(row[:1]), columns, 2)
        for title, cell in zip(header[1:], row[1:], strict=False):
            if cell:
                label = f"{title}: " if title and len(header) > 2 else ""
                yield wrap_line(f"    {label}{cell}", columns, 6 if label else 4)
