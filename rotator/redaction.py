"""Masks anything that looks like a credential in text that leaves the process.

This is the second line of defense. The first is `rotator.secret.Secret`, which holds plaintext and
prints as a mask. Credentials that bypass it, such as a header in an exception's message, are
recognized here by their pattern. SHA-256 digests are not credentials and stay readable.
"""

import re
import unicodedata

MASK = "***"

# OpenRouter keys, Vault tokens (the third pattern is the format before Vault 1.10), JSON web
# tokens, bearer tokens and passwords in URLs. No pattern matches a double quote or a backslash, so
# that a redacted JSON document stays valid. Each pattern begins with literal characters, which
# makes the search fast; every audit event and log line is searched.
_CREDENTIAL_PATTERNS = (
    # Inside a word, as in the customer id "risk-or-reward", the prefix alone is no sign of a key.
    # A real key can follow a letter too, for example after "%3D" or an escaped newline.
    (
        r"sk-or-(?:(?<![A-Za-z]sk-or-)|(?=v\d+-|mgmt-|[\w-]{0,16}[A-Za-z0-9]{16}))[\w-]{6,}",
        f"sk-or-{MASK}",
    ),
    # A few lowercase letters are a domain or a name, as in "ann@hvs.consulting".
    (r"(hv[sbr])\.(?![a-z-]{8,20}(?![A-Za-z0-9_-]))[A-Za-z0-9_-]{8,}", rf"\1.{MASK}"),
    (r"s\.(?<![A-Za-z0-9]s\.)[A-Za-z0-9]{24}(?![A-Za-z0-9])", f"s.{MASK}"),
    (
        r"eyJ(?<![A-Za-z0-9_-]eyJ)[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_-]{8,}(?:\.[A-Za-z0-9_-]*)?",
        f"eyJ{MASK}",
    ),
    (r"([Bb](?i:earer))[ \t]+[A-Za-z0-9._~+/=-]{6,}", rf"\1 {MASK}"),
    (r"(://)[^/\s:@\"\\]*:[^/\s@\"\\]+@", rf"\1{MASK}@"),
)
_TEXT_PATTERNS = tuple(
    (re.compile(pattern, re.ASCII), mask) for pattern, mask in _CREDENTIAL_PATTERNS
)
_BYTES_PATTERNS = tuple(
    (re.compile(pattern.encode()), mask.encode()) for pattern, mask in _CREDENTIAL_PATTERNS
)

# Matches the value after a name such as "password", if the value has an authorization scheme or
# contains a digit (an ordinary word does not). The lookahead for the digit is bounded, because it
# would otherwise take quadratic time on a long text.
_NAMED_CREDENTIAL_PATTERN = re.compile(
    r"(?i)\b(authorization|x-vault-token|client_token|secret[_-]id|password|management_key)"
    r"(b?['\"]?\s*[:=]\s*b?['\"]?|['\"]\s*,\s*b?['\"])"
    r"((?:basic|bearer|token)\s+[^\s'\",;)}\]]+|(?=[^\s'\",;)}\]]{0,200}\d)[^\s'\",;)}\]]{8,})",
    re.ASCII,
)

# Enough of an OpenRouter key to be secret. The console's form, sk-or-v1-0e6...1c96, does not match.
_PLAINTEXT_KEY_PATTERN = re.compile(
    r"sk-or-(?:(?<![a-z]sk-or-)|(?=v\d+-|mgmt-))[\w-]{0,16}[a-z0-9]{16}[\w-]*",
    re.ASCII | re.IGNORECASE,
)


def mask_keys(text: str) -> str:
    """Return the text with OpenRouter keys masked. Valid JSON stays valid.

    This is for a command's output, in which `redact` would also mask paths and advice.
    """
    return _PLAINTEXT_KEY_PATTERN.sub(f"sk-or-{MASK}", text)


def redact(text: str) -> str:
    """Return the text with everything masked that looks like a credential."""
    for pattern, mask in _TEXT_PATTERNS:
        if pattern.search(text):  # much cheaper than `sub`, and nearly always false
            text = pattern.sub(mask, text)
    if _NAMED_CREDENTIAL_PATTERN.search(text):
        return _NAMED_CREDENTIAL_PATTERN.sub(rf"\1\2{MASK}", text)
    return text


def redact_bytes(data: bytes) -> bytes:
    """Return the bytes with credentials masked that are recognizable by their own format.

    Valid JSON stays valid. Unlike `redact`, this does not mask a value merely because it follows a
    name such as ``X-Vault-Token:``.
    """
    for pattern, mask in _BYTES_PATTERNS:
        if pattern.search(data):
            data = pattern.sub(mask, data)
    return data


def escape_control_characters(text: str) -> str:
    """Escape the characters that could move a terminal's cursor, change colors or end the line."""
    if text.isascii() and text.isprintable():
        return text
    return "".join(
        character
        if unicodedata.category(character)[0] != "C" and character not in "\u2028\u2029"
        else character.encode("unicode_escape").decode()
        for character in text
    )
