"""Bounds the shell commands that `add` analyzes. A hook in the configuration has no such limits."""

import re

_MAX_CHARS = 8192
_MAX_NESTING = 8

_BRACKET = re.compile(r"\$\((?!\()|[()]|(?<!\\)\\*`")
"""`$((` is arithmetic. Nested backticks differ in the number of their backslashes."""


def describe_exceeded_limit(command: str) -> str:
    """Return the limit that a command exceeds, as the rest of a sentence about it, or ""."""
    if len(command) > _MAX_CHARS:
        return f"has more than {_MAX_CHARS:,} characters"
    # Quotes are ignored, because `sh -c` and `ssh` run quoted text.
    opened: list[str] = []
    for bracket in _BRACKET.findall(command):
        if bracket == ")" or (bracket.endswith("`") and opened[-1:] == [bracket]):
            del opened[-1:]
        else:
            opened.append(bracket)
        if len(opened) - opened.count("(") > _MAX_NESTING:
            return f"has more than {_MAX_NESTING} nested command substitutions"
    return ""
