"""Extract code blocks, prose and tables from the pages of the documentation."""

import re
from pathlib import Path

from tests.support.paths import ROOT

FENCE = re.compile(r"^```(\w*)[^\n]*\n(.*?)^```$", re.DOTALL | re.MULTILINE)
SPAN = re.compile(r"`([^`]+)`")


def blocks(language: str, page: str = "customers") -> list[str]:
    text = (ROOT / "docs" / f"{page}.md").read_text(encoding="utf-8")
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)


def prose(page: Path) -> str:
    """Return a page's text without its fenced code blocks."""
    return FENCE.sub("", page.read_text(encoding="utf-8"))


def part(page: str, begin: str, end: str = "\n\n") -> str:
    """Return the text of a page between `begin`, which must be unique, and the next `end`."""
    text = (ROOT / page).read_text(encoding="utf-8")
    assert text.count(begin) == 1, f"{page} has not one {begin!r}"
    return text.partition(begin)[2].partition(end)[0]


def first_column(table: str) -> set[str]:
    """Return the code spans in the first column of a Markdown table."""
    rows = re.findall(r"^\| (.+?) \|", table, re.MULTILINE)
    return {span for row in rows for span in SPAN.findall(row)}
