"""The parts of a secret that must appear in no output."""

import base64
from collections.abc import Iterator

MIN_FRAGMENT_LENGTH = 12
"""The number of consecutive characters of a secret that count as a leak."""


def fragments(secret: str) -> Iterator[str]:
    """Yield every substring of a secret that counts as a leak, in plain text and in base64."""
    for text in (secret, base64.b64encode(secret.encode()).decode()):
        body = text.removeprefix("sk-or-v1-").removeprefix("unknown-kind-")
        for offset in range(max(1, len(body) - MIN_FRAGMENT_LENGTH + 1)):
            yield body[offset : offset + MIN_FRAGMENT_LENGTH]
