"""Wraps lines between words."""

import re

_WORD = re.compile(r"\s*(?:`[^`]*`|\S)+")
"""A word and its leading spaces. A command in backticks is one word, so that it can be copied."""


def wrap_line(line: str, columns: int, indent: int) -> str:
    """Return `line` with newlines inserted to fit `columns`, and later lines indented by `indent`.

    Words and commands in backticks are not broken, so that they can be copied. A long word is
    indented less if that makes it fit.
    """
    lines = [""]
    for word in _WORD.findall(line):
        if lines[-1].strip() and len(lines[-1]) + len(word) > columns:
            text = word.lstrip()
            room = columns - len(text)
            lines.append(" " * (room if 0 <= room < indent else indent) + text)
        else:
            lines[-1] += word
    return "\n".join(lines)
