"""Finds keys, masked keys and hashes in the input of ``leaked``. No I/O."""

from __future__ import annotations

import re
from bisect import bisect_left
from dataclasses import dataclass

from rotator.secret import BEARER_TOKEN, WHOLE_KEY, Secret
from rotator.services.errors import InvalidRequestError
from rotator.services.leak_response.decoding import base64_layers, compression_of, plain_text

MAX_KEYS = 20_000
"""Each key costs several requests to OpenRouter."""

_PREFIX = "sk-or-v1-"

_REJOINED = re.compile(rb"sk-or-v1-[0-9a-f]{64}")
_LINE_DECORATION = b" \t\r\n\f\v\"'`\\>|#+="
"""What stands between the parts of a key that an email, an editor or source code has wrapped."""

_MASKED = re.compile(r"(sk-or-[a-z0-9]{1,8}-[0-9a-f]{3,}) ?[.*…•xX]+ ?([0-9a-f]{3,})")
"""A key whose middle is masked, as in OpenRouter's console and in the reports of scanners."""

_OTHER = re.compile(
    rf"sk-or-v1-[0-9a-f]*\*{{3,}}[0-9a-f]*|{BEARER_TOKEN.pattern}|sk-or-v1-[0-9a-f]{{3,}}"
)
"""A truncated key, or a key in a future format: OpenRouter only guarantees a bearer token."""

_FUTURE_FORMAT = re.compile(r"sk-or-(?!v1-).{20,}")

_HASH = re.compile(r"(?<![0-9a-z])[0-9a-f]{64}(?![0-9a-z])")

_TRUNCATED = (
    "OpenRouter knows no such key, and it looks as if a part was missing: copy the whole key"
)

_LONG = 60
"""Showing 16 characters of a key that is longer than this gives nothing away."""


@dataclass(frozen=True, slots=True)
class FoundKey:
    """A key that leaked.

    Attributes:
        hash: its SHA-256.
        secret: the key itself, or None if the input does not have the whole key.
        if_unknown: the error if OpenRouter does not know the key, or "" if that proves it rejected.
    """

    hash: str
    secret: Secret | None = None
    if_unknown: str = ""

    @property
    def label(self) -> str:
        """The key masked as OpenRouter and scanners show it, or else the start of its hash."""
        if self.secret is None:
            return self.hash[:12]
        text = self.secret.reveal()
        return f"{text[:12]}...{text[-4:] if len(text) > _LONG else ''}"


@dataclass(frozen=True, slots=True)
class MaskedKey:
    """The beginning and the end of a key. Another mask of the same key may show more or less."""

    begin: str
    end: str

    @property
    def label(self) -> str:
        return f"{self.begin[:12]}...{self.end[-4:]}"

    def matches(self, text: str) -> bool:
        """Return whether `text`, a whole key or a masked one, can be this key."""
        masked = _MASKED.fullmatch(text)
        begin, end = masked.groups() if masked else (text, text)
        begins = begin.startswith(self.begin) or self.begin.startswith(begin)
        return bool(text) and begins and (end.endswith(self.end) or self.end.endswith(end))


@dataclass(frozen=True, slots=True)
class HexDigits:
    """64 hex digits: a key's hash, a key without its prefix, or any other checksum or secret."""

    digits: Secret

    @property
    def label(self) -> str:
        return self.digits.reveal()[:12]

    def as_hash(self) -> FoundKey:
        unknown = (
            "no key that your management key sees has this SHA-256. If it is a key's hash at all, "
            "the key was deleted, or belongs to another workspace or account"
        )
        return FoundKey(self.digits.reveal(), if_unknown=unknown)

    def as_key(self) -> FoundKey:
        return _found(_PREFIX + self.digits.reveal(), _TRUNCATED)


Candidate = FoundKey | MaskedKey | HexDigits


@dataclass(frozen=True, slots=True)
class Candidates:
    """Everything in an input that may name a key.

    Attributes:
        reported: the whole and masked keys, or the hashes if the input has nothing else.
        incidental: the hashes beside keys. Application logs contain the hashes of healthy keys.
    """

    reported: tuple[Candidate, ...]
    incidental: tuple[HexDigits, ...] = ()


def find_candidates(data: bytes) -> Candidates:
    """Return each candidate in the input once, whatever surrounds or encodes it.

    Raises:
        InvalidRequestError: the input is compressed, or has no candidate, or too many.
    """
    if not data.strip():
        raise InvalidRequestError("there is no key: paste it when asked, or use `< FILE`")
    if name := compression_of(data):
        cause = f"cannot search the input, because it is a compressed file of type {name}"
        raise InvalidRequestError(f"{cause}: extract it or export it as text, and pass that")
    text = plain_text(data)
    layers = (text, *base64_layers(text))
    keys, masked = _keys_in(layers)
    named = {key.hash for key in keys}
    remainder = _MASKED.sub(" ", WHOLE_KEY.sub(" ", text.decode())).lower()
    digits = (HexDigits(Secret(match)) for match in dict.fromkeys(_HASH.findall(remainder)))
    hashes = tuple(
        candidate
        for candidate in digits
        if named.isdisjoint((candidate.as_hash().hash, candidate.as_key().hash))
    )
    if keys or masked:
        return Candidates((*keys, *masked), hashes)
    if not hashes:
        cause = "the text has no OpenRouter key; they begin with sk-or-"
        next_step = "If a scanner redacted its report, scan again without redaction"
        raise InvalidRequestError(f"{cause}. A key's SHA-256 is accepted too. {next_step}")
    _refuse_too_many(len(hashes))
    return Candidates(hashes)


def _keys_in(layers: tuple[bytes, ...]) -> tuple[list[FoundKey], list[MaskedKey]]:
    """Return the keys in some texts, without truncated or masked copies of the whole ones."""
    text = b"\0".join(layers).decode()
    whole = dict.fromkeys(WHOLE_KEY.findall(text), "")
    text = WHOLE_KEY.sub("\0", text)
    # A rejoined key is a guess: if OpenRouter does not know it, the real key may still work.
    for match in _REJOINED.findall(text.encode().translate(None, _LINE_DECORATION).lower()):
        whole.setdefault(match.decode(), _TRUNCATED)
    masks = dict.fromkeys(_MASKED.findall(text))
    others = dict.fromkeys(_OTHER.findall(_MASKED.sub("\0", text)))
    _refuse_too_many(len(whole))
    ordered = sorted(whole)

    def beginning_with(begin: str) -> list[str]:
        return ordered[bisect_left(ordered, begin) : bisect_left(ordered, f"{begin}\x7f")]

    keys = [_found(key, if_unknown) for key, if_unknown in whole.items()]
    for other in others:
        begin = other.lower()[: len(_PREFIX) + 64].rstrip(".*")
        if len(begin) < len(_PREFIX) + 3 or not beginning_with(begin):
            keys.append(_found(other, "" if _FUTURE_FORMAT.fullmatch(other) else _TRUNCATED))
    masked = [
        mask
        for mask in (MaskedKey(*ends) for ends in masks)
        if not any(map(mask.matches, beginning_with(mask.begin)))
    ]
    _refuse_too_many(len(keys) + len(masked))
    return keys, masked


def _found(key: str, if_unknown: str) -> FoundKey:
    secret = Secret(key)
    return FoundKey(secret.sha256(), secret, if_unknown)


def _refuse_too_many(count: int) -> None:
    if count > MAX_KEYS:
        cause = f"the input names {count:,} keys, and the limit is {MAX_KEYS:,}"
        raise InvalidRequestError(f"nothing was changed: {cause}. Split the input between lines")
