"""The only two types that hold plaintext: one secret, and the fields of one Vault secret.

Both print as a mask. They cannot be compared, hashed, copied or pickled. Only `reveal` returns the
plaintext, so that every use is easy to find.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, NoReturn

MASK = "***"

API_KEY_PATTERN = re.compile(r"sk-or-[a-z0-9]{1,8}-[0-9a-f]{64}(?![0-9A-Za-z])", re.ASCII)
"""How OpenRouter's keys look today."""

LENIENT_API_KEY_PATTERN = re.compile(r"(?<![A-Za-z0-9])sk-or-[A-Za-z0-9._~+/-]{6,}=*", re.ASCII)
"""How they may look one day: OpenRouter promises no form, but each is a bearer token (RFC 6750)."""


class _MaskedValue:
    __slots__ = ()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({MASK})"

    __str__ = __repr__

    def __format__(self, spec: str) -> str:
        return repr(self)

    def __eq__(self, other: object) -> bool:
        """Refuse. Timing or test output could leak a value, so compare digests."""
        raise TypeError(f"{type(self).__name__} cannot be compared; compare its digest")

    def __hash__(self) -> int:
        raise TypeError(f"{type(self).__name__} cannot be hashed")

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"{type(self).__name__} cannot be pickled or copied")


class Secret(_MaskedValue):
    """A key, a token or a password."""

    __slots__ = ("_value",)

    def __init__(self, value: str) -> None:
        self._value = value

    def reveal(self) -> str:
        """Return the plaintext. Call this only to hand it to a service."""
        return self._value

    def sha256(self) -> str:
        """Return the SHA-256 as 64 hex digits, which is what OpenRouter calls a key's ``hash``.

        JSON can contain a lone surrogate, which UTF-8 cannot. No key has one, so any digest will do.
        """
        return hashlib.sha256(self._value.encode("utf-8", "surrogatepass")).hexdigest()

    def extract_keys(self) -> tuple[Secret, ...]:
        """Return the different keys of OpenRouter in this text, whatever stands around them."""
        found = API_KEY_PATTERN.findall(self._value) or LENIENT_API_KEY_PATTERN.findall(self._value)
        return tuple(map(Secret, dict.fromkeys(found)))

    def extract_key(self) -> Secret:
        """Return the one key in this text, or all of the text if it has none, or several."""
        found = self.extract_keys()
        return found[0] if len(found) == 1 else self

    def with_key(self, key: Secret) -> Secret:
        """Return this text with another key in place of its own. No other character changes."""
        return Secret(self._value.replace(self.extract_key().reveal(), key.reveal()))


class SecretFields(_MaskedValue):
    """All fields of one version of a Vault secret, also those of other people."""

    __slots__ = ("_fields",)

    def __init__(self, fields: Mapping[str, Any]) -> None:
        self._fields = dict(fields)

    def reveal(self) -> dict[str, Any]:
        """Return a copy of the fields. Call this only to write them to Vault."""
        return dict(self._fields)

    def names(self) -> Iterator[str]:
        return iter(self._fields)

    def get_secret(self, field: str) -> Secret | None:
        """Return one field, or None if it is missing or empty. What is no string is returned as JSON."""
        value = self._fields.get(field)
        if value in (None, ""):
            return None
        return Secret(value if isinstance(value, str) else json.dumps(value))

    def with_key(self, field: str, key: Secret) -> SecretFields:
        """Return a copy with a new key in one field: in place of the one in there, or of everything."""
        text = self.get_secret(field)
        value: Any = key.reveal() if text is None else text.with_key(key).reveal()
        if not isinstance(self._fields.get(field), str | None) and value != key.reveal():
            value = json.loads(value)
        return SecretFields({**self._fields, field: value})

    def without_field(self, field: str) -> SecretFields:
        """Return a copy that lacks one field."""
        return SecretFields({name: each for name, each in self._fields.items() if name != field})
