"""The marker in a key's name, by which a key whose plaintext was lost is found again.

It reads ``rotator/INSTANCE/INSTALLATION/TARGET/NONCE`` (a group's targets have a slash in their
name), and is parsed whole, never by prefix: a name that merely begins like one is somebody else's.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

_NAME_PATTERN = r"[a-z0-9][a-z0-9._-]{0,62}"
CUSTOMER_ID_PATTERN = r"[A-Za-z0-9][A-Za-z0-9_.@+-]{0,127}"
"""What a customer's id may be. One that a marker could not hold would lose its keys."""

_TARGET_PATTERN = rf"{_NAME_PATTERN}(?:/{CUSTOMER_ID_PATTERN})?"
MAX_KEY_NAME_CHARS = 256
"""Characters that OpenRouter takes as the name of a key."""

_MARKER_REGEX = re.compile(
    rf"rotator/({_NAME_PATTERN})/([0-9a-f]{{16}})/({_TARGET_PATTERN})/([0-9a-f]{{16}})"
)


@dataclass(frozen=True, slots=True)
class KeyMarker:
    """Who made a key, for which target, and in which attempt.

    Attributes:
        instance: the configuration's ``instance`` when the key was made, or its beginning.
        installation: 16 hex digits drawn once for one state prefix in Vault.
        target: the target's name when the key was made.
        nonce: 16 hex digits drawn anew for each attempt to create a key.
    """

    instance: str
    installation: str
    target: str
    nonce: str

    def __str__(self) -> str:
        """Return the text that goes into the key's name.

        If it would be too long, the end of the instance is left out: it is only for people.
        """
        rest = f"/{self.installation}/{self.target}/{self.nonce}"
        return f"rotator/{self.instance}"[: MAX_KEY_NAME_CHARS - len(rest)] + rest

    def matches_instance(self, instance: str) -> bool:
        """Tell whether an instance of this name made the key, as far as the key's name shows it."""
        return str(replace(self, instance=instance)) == str(self)


def parse_marker(name: str) -> KeyMarker | None:
    """Return the marker that a key's name is, or None where it is anything else."""
    found = _MARKER_REGEX.fullmatch(name)
    return KeyMarker(*found.groups()) if found else None
