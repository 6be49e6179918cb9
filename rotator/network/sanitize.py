"""Makes text from a remote service safe to print, log and store."""

from __future__ import annotations

from rotator.redaction import redact
from rotator.secret import MASK

LONGEST = 256
"""Characters of a service's text that are kept."""

_SEARCHED = 16 * LONGEST
"""Characters that are searched for credentials, since masks are shorter than what they hide."""


def clean(text: str, *hidden: str) -> str:
    """Return a service's message as one short line without credentials.

    What looks like a credential is masked, and so are the hidden texts, whatever they look like.
    """
    for secret in hidden:
        text = text.replace(secret, MASK)
    text = redact(text[:_SEARCHED])
    text = " ".join("".join(c if c.isprintable() else " " for c in text).split())
    return text if len(text) <= LONGEST else text[: LONGEST - 1] + "…"
