"""Makes text from a remote service safe to print, log and store."""

from rotator.redaction import redact
from rotator.secret import MASK

MAX_MESSAGE_CHARS = 256
"""The length to which a remote service's text is truncated."""

_MAX_REDACTED_CHARS = 16 * MAX_MESSAGE_CHARS
"""The length that is searched for credentials. It is longer because masking shortens the text."""


def sanitize_message(text: str, *secrets: str) -> str:
    """Return a remote service's message as one short, printable line without credentials.

    Anything that looks like a credential is masked, and so is each of `secrets`, whatever its
    format.
    """
    for secret in secrets:
        text = text.replace(secret, MASK)
    text = redact(text[:_MAX_REDACTED_CHARS])
    text = " ".join("".join(char if char.isprintable() else " " for char in text).split())
    return text if len(text) <= MAX_MESSAGE_CHARS else text[: MAX_MESSAGE_CHARS - 1] + "…"


def sanitize_error(text: str, *secrets: str) -> str:
    """Return `sanitize_message` for words that become part of one of rotator's error messages.

    Backticks become apostrophes, because they mark commands to run, and a notification does not
    escape the mentions and links between them.
    """
    return sanitize_message(text, *secrets).replace("`", "'")
