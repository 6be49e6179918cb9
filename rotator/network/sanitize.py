"""Makes text from a remote service safe to print, log and store."""

from __future__ import annotations

from rotator.redaction import redact
from rotator.secret import MASK

MAX_MESSAGE_CHARS = 256
"""Characters of a service's text that are kept."""

_MAX_REDACTED_CHARS = 16 * MAX_MESSAGE_CHARS
"""Characters that are searched for credentials, since masks are shorter than what they hide."""


def sanitize_message(text: str, *hidden: str) -> str:
    """Return a service's message as one short line without credentials.

    What looks like a credential is masked, and so are the hidden texts, whatever they look like.
    """
    for secret in hidden:
        text = text.replace(secret, MASK)
    text = redact(text[:_MAX_REDACTED_CHARS])
    text = " ".join("".join(c if c.isprintable() else " " for c in text).split())
    return text if len(text) <= MAX_MESSAGE_CHARS else text[: MAX_MESSAGE_CHARS - 1] + "…"
