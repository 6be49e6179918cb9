"""Parses JSON Lines that another process may still be writing."""

import json
from typing import Any


def parse_complete_lines(data: bytes) -> list[dict[str, Any]]:
    """Return the records of the lines that end with a newline.

    A read is not atomic with respect to an append: Linux makes a write visible one page at a time,
    so the data can end anywhere in its last line, even inside a character. Any other line that is
    not JSON is an error.
    """
    *lines, _unfinished = data.split(b"\n")
    return [json.loads(line) for line in lines]
