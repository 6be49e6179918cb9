"""Finds the commands and settings that rotator's messages quote in backticks."""

from __future__ import annotations

import re
from collections.abc import Iterable

_QUOTED_CODE = re.compile(r"`((?:rotator|vault) [^`\n]+|[\w.\[\]-]+(?: = [^`\n]+)?)`")


def split_quoted_code(message: str, untrusted: Iterable[str] = ()) -> list[str]:
    """Return a message's alternating parts: text, code without its backticks, text, and so on.

    The parts are plain strings, so the template escapes each of them like any other value.

    Args:
        untrusted: texts that rotator did not write and that the message may contain, such as a
            path or an error. If they contribute a backtick, the whole message stays text, because
            their backticks cannot be told apart from rotator's.
    """
    if any("`" in text and text in message for text in untrusted):
        return [message]
    return _QUOTED_CODE.split(message)
