"""Masks what looks like a credential in text that leaves the process.

This is the second line of defence. Plaintext is kept in `rotator.secret.Secret`, which prints as a
mask. What gets past that, such as a header in an exception's message, is recognised here by its
pattern. SHA-256 digests are not credentials and stay readable.
"""

from __future__ import annotations

import re
import unicodedata

MASK = "***"

# OpenRouter keys, Vault tokens (the third pattern: before Vault 1.10), JSON web tokens, and passwords
# in URLs. None matches a quote or a backslash, so that a masked JSON document stays valid.
# Each begins with fixed letters, which are found fast: every event and log line is searched.
_CREDENTIAL_PATTERNS = (
    (r"sk-or-[A-Za-z0-9_-]{6,}", f"sk-or-{MASK}"),
    (r"(hv[sbr])\.[A-Za-z0-9_-]{8,}", rf"\1.{MASK}"),
    (r"s\.(?<![A-Za-z0-9]s\.)[A-Za-z0-9]{24}(?![A-Za-z0-9])", f"s.{MASK}"),
    (
        r"eyJ(?<![A-Za-z0-9_-]eyJ)[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_-]{8,}(?:\.[A-Za-z0-9_-]*)?",
        f"eyJ{MASK}",
    ),
    (r"([Bb](?i:earer))[ \t]+[A-Za-z0-9._~+/=-]{6,}", rf"\1 {MASK}"),
    (r"(://)[^/\s:@\"\\]*:[^/\s@\"\\]+@", rf"\1{MASK}@"),
)
_TEXT_PATTERNS = tuple((re.compile(shape, re.ASCII), mask) for shape, mask in _CREDENTIAL_PATTERNS)
_BYTES_PATTERNS = tuple(
    (re.compile(shape.encode()), mask.encode()) for shape, mask in _CREDENTIAL_PATTERNS
)

# What follows such a name, if it has a scheme before it or looks like more than a word: if it has a
# digit. That is looked for in so many characters only, or a long text would take a quadratic time.
_NAMED_CREDENTIAL_PATTERN = re.compile(
    r"(?i)\b(authorization|x-vault-token|client_token|secret[_-]id|password|management_key)"
    r"(b?['\"]?\s*[:=]\s*b?['\"]?|['\"]\s*,\s*b?['\"])"
    r"((?:basic|bearer|token)\s+[^\s'\",;)}\]]+|(?=[^\s'\",;)}\]]{0,200}\d)[^\s'\",;)}\]]{8,})",
    re.ASCII,
)


def redact(text: str) -> str:
    """Return a text in which everything that looks like a credential is masked."""
    for shape, mask in _TEXT_PATTERNS:
        if shape.search(text):  # much cheaper than `sub`, and nearly always false
            text = shape.sub(mask, text)
    return (
        _NAMED_CREDENTIAL_PATTERN.sub(rf"\1\2{MASK}", text)
        if _NAMED_CREDENTIAL_PATTERN.search(text)
        else text
    )


def redact_bytes(data: bytes) -> bytes:
    """Return bytes in which everything with a credential's own shape is masked.

    JSON stays valid JSON. Only `redact` also finds what follows a name such as ``X-Vault-Token:``.
    """
    for shape, mask in _BYTES_PATTERNS:
        if shape.search(data):
            data = shape.sub(mask, data)
    return data


def escape_control_characters(text: str) -> str:
    """Return a text in which nothing moves a terminal's cursor, colours it or ends the line."""
    if text.isascii() and text.isprintable():
        return text
    return "".join(
        character
        if unicodedata.category(character)[0] != "C" and character not in "\u2028\u2029"
        else character.encode("unicode_escape").decode()
        for character in text
    )
