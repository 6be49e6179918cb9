"""The marker: the name that rotator gives a key, by which it recognizes its keys in a listing.

The format is ``rotator/INSTANCE/INSTALLATION/TARGET/NONCE``, where a customer's target name
contains a slash itself. The marker lets recovery find a key whose plaintext was lost. It must match
the whole name: a key whose name only starts like a marker is not ours.
"""

import re
from copy import replace

from rotator.structs import Frozen

_NAME_PATTERN = r"[a-z0-9][a-z0-9._-]{0,62}"
CUSTOMER_ID_PATTERN = r"[A-Za-z0-9][A-Za-z0-9_.@+-]{0,127}"
"""Valid customer ids. An id must fit in a marker, or its keys could not be recognized."""

_TARGET_PATTERN = rf"{_NAME_PATTERN}(?:/{CUSTOMER_ID_PATTERN})?"
MAX_KEY_NAME_CHARS = 256
"""Maximum length of a key's name at OpenRouter."""

_MARKER_REGEX = re.compile(
    rf"rotator/({_NAME_PATTERN})/([0-9a-f]{{16}})/({_TARGET_PATTERN})/([0-9a-f]{{16}})"
)

GONE_INSTALLATION_ADVICE = "If that installation is gone, see `rotator docs backup`"
"""For a key with another installation's marker, which may be the user's own former installation."""


class KeyMarker(Frozen):
    """The installation, target and attempt that created a key.

    Attributes:
        instance: the configured ``instance`` when the key was created, possibly truncated.
        installation: the installation's id of 16 hex digits, generated once for each state prefix.
        target: the target's name when the key was created.
        nonce: 16 random hex digits, generated for each attempt to create a key.
    """

    instance: str
    installation: str
    target: str
    nonce: str

    def __str__(self) -> str:
        """Return the key's name.

        If the name would be too long, the instance is truncated, because the installation id is
        what identifies the owner.
        """
        suffix = f"/{self.installation}/{self.target}/{self.nonce}"
        return f"rotator/{self.instance}"[: MAX_KEY_NAME_CHARS - len(suffix)] + suffix

    def matches_instance(self, instance: str) -> bool:
        """Return whether the marker names the given instance, allowing for truncation."""
        return str(replace(self, instance=instance)) == str(self)


def parse_marker(name: str) -> KeyMarker | None:
    """Parse a key's name as a marker, or return None if it is not one."""
    match = _MARKER_REGEX.fullmatch(name)
    return KeyMarker(*match.groups()) if match else None
