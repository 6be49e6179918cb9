"""Finds keys, masked keys and hashes in the input of ``leaked``. No I/O."""

from __future__ import annotations

import re
from bisect import bisect_left
from dataclasses import dataclass

from rotator.secret import API_KEY_PATTERN, LENIENT_API_KEY_PATTERN, Secret
from rotator.services.errors import InvalidRequestError
from rotator.services.leak_response.decoding import (
    decode_base64_layers,
    detect_compression,
    normalize_text,
)

MAX_KEYS = 20_000
"""Each key costs several requests to OpenRouter."""

_KEY_PREFIX = "sk-or-v1-"

_REJOINED_KEY_PATTERN = re.compile(rb"sk-or-v1-[0-9a-f]{64}")
_LINE_DECORATION = b" \t\r\n\f\v\"'`\\>|#+="
"""What stands between the parts of a key that an email, an editor or source code has wrapped."""

_MASKED_KEY_PATTERN = re.compile(r"(sk-or-[a-z0-9]{1,8}-[0-9a-f]{3,}) ?[.*…•xX]+ ?([0-9a-f]{3,})")
"""A key whose middle is masked, as in OpenRouter's console and in the reports of scanners."""

_IRREGULAR_KEY_PATTERN = re.compile(
    rf"sk-or-v1-[0-9a-f]*\*{{3,}}[0-9a-f]*|{LENIENT_API_KEY_PATTERN.pattern}|sk-or-v1-[0-9a-f]{{3,}}"
)
"""A truncated key, or a key in a future format: OpenRouter only guarantees a bearer token."""

_FUTURE_FORMAT_PATTERN = re.compile(r"sk-or-(?!v1-).{20,}")

_HASH_PATTERN = re.compile(r"(?<![0-9a-z])[0-9a-f]{64}(?![0-9a-z])")

_TRUNCATED_KEY_ERROR = (
    "OpenRouter knows no such key, and it looks as if a part was missing: copy the whole key"
)

_SUFFIX_SHOWN_ABOVE_LENGTH = 60
"""Showing 16 characters of a key that is longer than this gives nothing away."""


@dataclass(frozen=True, slots=True)
class KeyCandidate:
    """A key that leaked.

    Attributes:
        hash: its SHA-256.
        secret: the key itself, or None if the input does not have the whole key.
        error_if_unknown: the error if OpenRouter does not know the key, or "" if that proves it rejected.
    """

    hash: str
    secret: Secret | None = None
    error_if_unknown: str = ""

    @property
    def label(self) -> str:
        """The key masked as OpenRouter and scanners show it, or else the start of its hash."""
        if self.secret is None:
            return self.hash[:12]
        text = self.secret.reveal()
        return f"{text[:12]}...{text[-4:] if len(text) > _SUFFIX_SHOWN_ABOVE_LENGTH else ''}"


@dataclass(frozen=True, slots=True)
class MaskedKey:
    """The beginning and the end of a key. Another mask of the same key may show more or less."""

    prefix: str
    suffix: str

    @property
    def label(self) -> str:
        return f"{self.prefix[:12]}...{self.suffix[-4:]}"

    def matches(self, text: str) -> bool:
        """Return whether `text`, a whole key or a masked one, can be this key."""
        masked = _MASKED_KEY_PATTERN.fullmatch(text)
        begin, end = masked.groups() if masked else (text, text)
        begins = begin.startswith(self.prefix) or self.prefix.startswith(begin)
        return bool(text) and begins and (end.endswith(self.suffix) or self.suffix.endswith(end))


@dataclass(frozen=True, slots=True)
class HexDigits:
    """64 hex digits: a key's hash, a key without its prefix, or any other checksum or secret."""

    digits: Secret

    @property
    def label(self) -> str:
        return self.digits.reveal()[:12]

    def as_hash(self) -> KeyCandidate:
        unknown = (
            "no key that your management key sees has this SHA-256. If it is a key's hash at all, "
            "the key was deleted, or belongs to another workspace or account"
        )
        return KeyCandidate(self.digits.reveal(), error_if_unknown=unknown)

    def as_key(self) -> KeyCandidate:
        return _build_key_candidate(_KEY_PREFIX + self.digits.reveal(), _TRUNCATED_KEY_ERROR)


LeakCandidate = KeyCandidate | MaskedKey | HexDigits


@dataclass(frozen=True, slots=True)
class LeakCandidates:
    """Everything in an input that may name a key.

    Attributes:
        reported: the whole and masked keys, or the hashes if the input has nothing else.
        incidental: the hashes beside keys. Application logs contain the hashes of healthy keys.
    """

    reported: tuple[LeakCandidate, ...]
    incidental: tuple[HexDigits, ...] = ()


def find_candidates(data: bytes) -> LeakCandidates:
    """Return each candidate in the input once, whatever surrounds or encodes it.

    Raises:
        InvalidRequestError: the input is compressed, or has no candidate, or too many.
    """
    if not data.strip():
        raise InvalidRequestError("there is no key: paste it when asked, or use `< FILE`")
    if name := detect_compression(data):
        cause = f"cannot search the input, because it is a compressed file of type {name}"
        raise InvalidRequestError(f"{cause}: extract it or export it as text, and pass that")
    text = normalize_text(data)
    layers = (text, *decode_base64_layers(text))
    keys, masked = _find_keys(layers)
    named = {key.hash for key in keys}
    remainder = _MASKED_KEY_PATTERN.sub(" ", API_KEY_PATTERN.sub(" ", text.decode())).lower()
    digits = (HexDigits(Secret(match)) for match in dict.fromkeys(_HASH_PATTERN.findall(remainder)))
    hashes = tuple(
        candidate
        for candidate in digits
        if named.isdisjoint((candidate.as_hash().hash, candidate.as_key().hash))
    )
    if keys or masked:
        return LeakCandidates((*keys, *masked), hashes)
    if not hashes:
        cause = "the text has no OpenRouter key; they begin with sk-or-"
        next_step = "If a scanner redacted its report, scan again without redaction"
        raise InvalidRequestError(f"{cause}. A key's SHA-256 is accepted too. {next_step}")
    _validate_key_count(len(hashes))
    return LeakCandidates(hashes)


def _find_keys(layers: tuple[bytes, ...]) -> tuple[list[KeyCandidate], list[MaskedKey]]:
    """Return the keys in some texts, without truncated or masked copies of the whole ones."""
    text = b"\0".join(layers).decode()
    whole = dict.fromkeys(API_KEY_PATTERN.findall(text), "")
    text = API_KEY_PATTERN.sub("\0", text)
    # A rejoined key is a guess: if OpenRouter does not know it, the real key may still work.
    for match in _REJOINED_KEY_PATTERN.findall(
        text.encode().translate(None, _LINE_DECORATION).lower()
    ):
        whole.setdefault(match.decode(), _TRUNCATED_KEY_ERROR)
    masks = dict.fromkeys(_MASKED_KEY_PATTERN.findall(text))
    others = dict.fromkeys(_IRREGULAR_KEY_PATTERN.findall(_MASKED_KEY_PATTERN.sub("\0", text)))
    _validate_key_count(len(whole))
    ordered = sorted(whole)

    def beginning_with(begin: str) -> list[str]:
        return ordered[bisect_left(ordered, begin) : bisect_left(ordered, f"{begin}\x7f")]

    keys = [_build_key_candidate(key, if_unknown) for key, if_unknown in whole.items()]
    for other in others:
        begin = other.lower()[: len(_KEY_PREFIX) + 64].rstrip(".*")
        if len(begin) < len(_KEY_PREFIX) + 3 or not beginning_with(begin):
            keys.append(
                _build_key_candidate(
                    other, "" if _FUTURE_FORMAT_PATTERN.fullmatch(other) else _TRUNCATED_KEY_ERROR
                )
            )
    masked = [
        mask
        for mask in (MaskedKey(*ends) for ends in masks)
        if not any(map(mask.matches, beginning_with(mask.prefix)))
    ]
    _validate_key_count(len(keys) + len(masked))
    return keys, masked


def _build_key_candidate(key: str, if_unknown: str) -> KeyCandidate:
    secret = Secret(key)
    return KeyCandidate(secret.sha256(), secret, if_unknown)


def _validate_key_count(count: int) -> None:
    if count > MAX_KEYS:
        cause = f"the input names {count:,} keys, and the limit is {MAX_KEYS:,}"
        raise InvalidRequestError(f"nothing was changed: {cause}. Split the input between lines")
