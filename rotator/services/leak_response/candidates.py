"""Finds keys, masked keys and hashes in the input of ``leaked``. No I/O."""

import re
from bisect import bisect_left
from collections.abc import Collection

from rotator.core.formatting import short_hash
from rotator.secret import API_KEY_PATTERN, LENIENT_API_KEY_PATTERN, Secret
from rotator.services.common.errors import InvalidRequestError
from rotator.services.leak_response.decoding import (
    decode_base64_layers,
    detect_compression,
    normalize_text,
)
from rotator.structs import Frozen

MAX_KEYS = 20_000
"""Each key costs several requests to OpenRouter."""

_KEY_PREFIX = "sk-or-v1-"

_REJOINED_KEY_PATTERN = re.compile(rb"sk-or-v1-[0-9a-f]{64}")
_LINE_DECORATION = b" \t\r\n\f\v\"'`\\>|#+="
"""The characters between the parts of a key that was wrapped in an email or in source code."""

_MASKED_KEY_PATTERN = re.compile(r"(sk-or-[a-z0-9]{1,8}-[0-9a-f]{3,}) ?[.*…•xX]+ ?([0-9a-f]{3,})")
"""A key whose middle is masked, as in OpenRouter's console and in the reports of scanners."""

_IRREGULAR_KEY_PATTERN = re.compile(
    rf"sk-or-v1-[0-9a-f]*\*{{3,}}[0-9a-f]*|{LENIENT_API_KEY_PATTERN.pattern}|sk-or-v1-[0-9a-f]{{3,}}"
)
"""A truncated key, or a key in a future format: OpenRouter only guarantees a bearer token."""

_PLACEHOLDER_PATTERN = re.compile(r"sk-or-v1-(?P<start>[0-9a-f]{0,2})[*.]+(?P<end>[0-9a-f]*)")
"""A masked key that shows too little of its beginning to be a `MaskedKey`."""

_MIN_VISIBLE_DIGITS = 3

_FUTURE_FORMAT_PATTERN = re.compile(r"sk-or-(?!v1-).{20,}")

_HASH_PATTERN = re.compile(r"(?<![0-9a-z])[0-9a-f]{64}(?![0-9a-z])")

_SHORT_ID_PATTERN = re.compile(r"[0-9a-f]{12}")

_TRUNCATED_KEY_ERROR = (
    "OpenRouter does not know this key, and it seems to be truncated: copy the whole key"
)

_SUFFIX_SHOWN_ABOVE_LENGTH = 60
"""A label shows the key's suffix only if the key is so long that 16 characters reveal little."""


class KeyCandidate(Frozen):
    """A key that is reported as leaked.

    Attributes:
        hash: the key's SHA-256, by which OpenRouter identifies it.
        secret: the key itself, or None if the input has only a hash or a masked key.
        error_if_unknown: the error to report if OpenRouter does not know the key. If it is "",
            the key is complete, so an unknown key counts as rejected.
    """

    hash: str
    secret: Secret | None = None
    error_if_unknown: str = ""

    @property
    def label(self) -> str:
        """The key masked as OpenRouter and scanners show it, or else the start of its hash."""
        if self.secret is None:
            return short_hash(self.hash)
        text = self.secret.reveal()
        return f"{text[:12]}...{text[-4:] if len(text) > _SUFFIX_SHOWN_ABOVE_LENGTH else ''}"


class MaskedKey(Frozen):
    """The beginning and the end of a key. Another mask of the same key may show more or less."""

    prefix: str
    suffix: str

    @property
    def label(self) -> str:
        return f"{self.prefix[:12]}...{self.suffix[-4:]}"

    def matches(self, text: str) -> bool:
        """Return whether `text`, a whole key or a masked one, can be this key."""
        masked = _MASKED_KEY_PATTERN.fullmatch(text)
        prefix, suffix = masked.groups() if masked else (text, text)
        prefix_matches = prefix.startswith(self.prefix) or self.prefix.startswith(prefix)
        return (
            bool(text)
            and prefix_matches
            and (suffix.endswith(self.suffix) or self.suffix.endswith(suffix))
        )


class HexDigits(Frozen):
    """64 hex digits: a key's hash, a key without its prefix, or any other checksum or secret."""

    digits: Secret

    @property
    def label(self) -> str:
        return self.digits.reveal()[:12]

    def as_hash(self) -> KeyCandidate:
        """Return a candidate that treats the digits as the SHA-256 of a key."""
        unknown = (
            "no key that your management key can see has this SHA-256. If it is a key's hash, "
            "the key was deleted, or belongs to another workspace or account"
        )
        return KeyCandidate(self.digits.reveal(), error_if_unknown=unknown)

    def as_key(self) -> KeyCandidate:
        """Return a candidate that treats the digits as a key without its ``sk-or-v1-`` prefix."""
        return _build_key_candidate(_KEY_PREFIX + self.digits.reveal(), _TRUNCATED_KEY_ERROR)


class ShortId(Frozen):
    """The first 12 digits of a key's hash, which rotator prints as the key's id."""

    label: str


LeakCandidate = KeyCandidate | MaskedKey | HexDigits | ShortId


class LeakCandidates(Frozen):
    """Everything in an input that may name a key.

    Attributes:
        reported: the whole and masked keys, or the hashes if the input has nothing else.
        incidental: the hashes in an input that also has keys. They need their own confirmation,
            because application logs contain the hashes of healthy keys.
        is_log: whether the reported hashes or masked keys appear among other words, as in a log.
    """

    reported: tuple[LeakCandidate, ...]
    incidental: tuple[HexDigits, ...] = ()
    is_log: bool = False


def find_candidates(data: bytes) -> LeakCandidates:
    """Return each candidate in the input once, whatever surrounds or encodes it.

    A short id counts only if it is the entire input, because logs contain the ids of healthy keys.

    Raises:
        InvalidRequestError: the input is compressed, or has no candidate, or too many.
    """
    if not data.strip():
        raise InvalidRequestError(
            "the input is empty: paste the key at the prompt, or use `< FILE`"
        )
    if compression := detect_compression(data):
        cause = f"cannot search the input, because it is a compressed file of type {compression}"
        raise InvalidRequestError(f"{cause}: extract it or export it as text, and pass that")
    text = normalize_text(data)
    if _SHORT_ID_PATTERN.fullmatch(entire := text.decode().strip().lower()):
        return LeakCandidates((ShortId(entire),))
    layers = (text, *decode_base64_layers(text))
    keys, masked = _find_keys(layers)
    key_hashes = {key.hash for key in keys}
    remainder = _MASKED_KEY_PATTERN.sub(" ", API_KEY_PATTERN.sub(" ", text.decode())).lower()
    digits = (HexDigits(Secret(match)) for match in dict.fromkeys(_HASH_PATTERN.findall(remainder)))
    hashes = tuple(
        candidate
        for candidate in digits
        if key_hashes.isdisjoint((candidate.as_hash().hash, candidate.as_key().hash))
    )
    has_words = any(map(str.isalnum, _HASH_PATTERN.sub("", remainder)))
    if keys or masked:
        return LeakCandidates((*keys, *masked), hashes, is_log=has_words or bool(keys and masked))
    if not hashes:
        cause = "the text has no OpenRouter key; keys begin with sk-or-"
        next_step = "If a scanner redacted its report, scan again without redaction"
        accepted = "A key's SHA-256 is accepted too, and so is its 12-digit id without other text"
        raise InvalidRequestError(f"{cause}. {accepted}. {next_step}")
    _validate_key_count(len(hashes))
    return LeakCandidates(hashes, is_log=has_words)


def _find_keys(layers: tuple[bytes, ...]) -> tuple[list[KeyCandidate], list[MaskedKey]]:
    """Return the keys and masked keys in the layers, without partial copies of whole keys.

    `layers` are the normalized input and its base64 decodings. Raises `InvalidRequestError` if
    there are more than `MAX_KEYS`.
    """
    text = b"\0".join(layers).decode()
    whole = dict.fromkeys(API_KEY_PATTERN.findall(text), "")
    text = API_KEY_PATTERN.sub("\0", text)
    # A rejoined key is a guess: if OpenRouter does not know it, the real key may still work.
    for match in _REJOINED_KEY_PATTERN.findall(
        text.encode().translate(None, _LINE_DECORATION).lower()
    ):
        whole.setdefault(match.decode(), _TRUNCATED_KEY_ERROR)
    masks = dict.fromkeys(_MASKED_KEY_PATTERN.findall(text))
    irregular = dict.fromkeys(_IRREGULAR_KEY_PATTERN.findall(_MASKED_KEY_PATTERN.sub("\0", text)))
    _validate_key_count(len(whole))
    ordered = sorted(whole)

    def beginning_with(prefix: str) -> list[str]:
        """Return the whole keys of the input that begin with `prefix`."""
        return ordered[bisect_left(ordered, prefix) : bisect_left(ordered, f"{prefix}\x7f")]

    keys = [_build_key_candidate(key, if_unknown) for key, if_unknown in whole.items()]
    for fragment in irregular:
        if _is_placeholder(fragment, whole):
            continue
        prefix = fragment.lower()[: len(_KEY_PREFIX) + 64].rstrip(".*")
        if len(prefix) < len(_KEY_PREFIX) + 3 or not beginning_with(prefix):
            keys.append(
                _build_key_candidate(
                    fragment,
                    "" if _FUTURE_FORMAT_PATTERN.fullmatch(fragment) else _TRUNCATED_KEY_ERROR,
                )
            )
    masked = [
        mask
        for mask in (MaskedKey(*ends) for ends in masks)
        if not any(map(mask.matches, beginning_with(mask.prefix)))
    ]
    _validate_key_count(len(keys) + len(masked))
    return keys, masked


def _is_placeholder(fragment: str, whole_keys: Collection[str]) -> bool:
    """Return whether a fragment such as ``sk-or-v1-********`` gives no sign of a further key.

    That is so if it shows too few digits to tell keys apart, or the digits of one of `whole_keys`.
    """
    masked = _PLACEHOLDER_PATTERN.fullmatch(fragment)
    if masked is None:
        return False
    prefix, suffix = _KEY_PREFIX + masked["start"], masked["end"]
    return len(suffix) < _MIN_VISIBLE_DIGITS or any(
        key.endswith(suffix) and key.startswith(prefix) for key in whole_keys
    )


def _build_key_candidate(key: str, if_unknown: str) -> KeyCandidate:
    """Return the candidate for a key's value. `if_unknown` is `KeyCandidate.error_if_unknown`."""
    secret = Secret(key)
    return KeyCandidate(secret.sha256(), secret, if_unknown)


def _validate_key_count(count: int) -> None:
    """Raise `InvalidRequestError` if the input names more than `MAX_KEYS` keys."""
    if count > MAX_KEYS:
        cause = f"the input names {count:,} keys, and the limit is {MAX_KEYS:,}"
        raise InvalidRequestError(
            f"nothing was changed: {cause}. Split the input at line breaks into smaller parts"
        )
