"""Chooses a name for a new target."""

from __future__ import annotations

import re
from collections.abc import Callable
from itertools import count
from pathlib import PurePath

from rotator.core.keys.discovery import slugify

_MAX_BASE_CHARS = 56
"""Leaves room for a number within the 63 characters of a name."""

_GENERIC_WORDS = frozenset(
    """
    api auth cfg cjs compose conf config credentials current data docker ecosystem env etc ini js
    json json5 jsonc key keys local mjs openrouter properties py secret secrets settings sh share shared toml
    ts txt xml yaml yml
    """.split()  # noqa: SIM905 - a literal would take a line for each word
)
"""Words in a path that say what kind of file it is, and not whose file it is."""


def suggest_name(file: str) -> str:
    """Return an application's name: ``billing`` for ``billing/.env`` and ``billing.yaml``."""
    path = PurePath(file)
    words = _list_distinctive_words(path.name)
    # The words in `.env.production` or `config.staging.json` name only a variant.
    if words and path.name.lower().lstrip(".").startswith(words[0]):
        return slugify(words)
    folders = (_list_distinctive_words(folder) for folder in reversed(path.parent.parts))
    return slugify([*next(filter(None, folders), []), *words] or ["app"])


def find_free_name(name: str, is_taken: Callable[[str], bool]) -> str:
    """Return the name, with a number appended if it is taken."""
    candidates = (
        name if number == 1 else f"{name[:_MAX_BASE_CHARS]}-{number}" for number in count(1)
    )
    return next(candidate for candidate in candidates if not is_taken(candidate))


def _list_distinctive_words(name: str) -> list[str]:
    """Return the parts of a file name between its dots, except for the generic parts."""
    parts = (re.findall("[a-z0-9]+", part) for part in name.lower().split("."))
    return [word for words in parts if not _GENERIC_WORDS.issuperset(words) for word in words]
