"""``leaked`` finds every key in its input, in each encoding in which keys leak."""

import base64
import gzip
import hashlib
import json
import textwrap
from collections.abc import Callable

import pytest

from rotator.cli.commands.leaked.input_reader import apply_line_editing
from rotator.services.common.errors import InvalidRequestError
from rotator.services.leak_response import candidates
from rotator.services.leak_response.candidates import (
    HexDigits,
    KeyCandidate,
    MaskedKey,
    find_candidates,
)


def sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


KEY, PLAIN = (f"sk-or-v1-{sha256(seed)}" for seed in ("encoded", "plain"))


def b64(text: str, encoding: str = "utf-8") -> str:
    return base64.b64encode(text.encode(encoding)).decode()


def wrapped(text: str, width: int, separator: str) -> str:
    return separator.join(textwrap.wrap(text, width, break_on_hyphens=False))


def reported_candidates(data: str | bytes) -> list[str]:
    candidates = find_candidates(data.encode() if isinstance(data, str) else data)
    assert candidates.incidental == ()
    return [key.hash if isinstance(key, KeyCandidate) else key.label for key in candidates.reported]


ENCODINGS: dict[str, Callable[[str], str | bytes]] = {
    "manifest": lambda key: f"data:\n  key: {b64(key)}\n  other: {b64('value')}\n",
    "manifest with newline": lambda key: f"data:\n  key: {b64(key + chr(10))}\ntype: Opaque",
    "block scalar": lambda key: "key: |\n    " + wrapped(b64(key), 76, "\r\n    "),
    "diff": lambda key: "+" + wrapped(b64(key), 20, "\n+"),
    "base64 in JSON": lambda key: json.dumps({"key": wrapped(b64(key), 64, "\n")}),
    "base64 in URL": lambda key: "?k=" + b64(key).replace("=", "%3D"),
    "base64 without padding": lambda key: b64(key).rstrip("=") + " next",
    "base64 twice": lambda key: b64(json.dumps({"auth": b64(f"user:{key}")})),
    "base64 of UTF-16": lambda key: b64(f"$key = '{key}'", "utf-16"),
    "base64 in UTF-16": lambda key: b64(key).encode("utf-16"),
    "appended UTF-16": lambda key: f"KEY={key}\r\n".encode("utf-16-le"),
    "appended UTF-16 with mark": lambda key: f"é={key}".encode("utf-16"),
    "appended UTF-16-BE": lambda key: key.encode("utf-16-be"),
    "appended UTF-32": lambda key: key.encode("utf-32"),
    "URL": lambda key: "?auth=Bearer%20" + key.replace("-", "%2D"),
    "URL twice": lambda key: key.replace("-", "%252d"),
    "JSON": lambda key: "".join(f"\\u{ord(character):04x}" for character in key),
    "JSON in JSON": lambda key: json.dumps(key.replace("-", "\\u002d")),
    "HTML": lambda key: key.replace("-", "&#45;", 1).replace("-", "&#x2d;"),
    "Markdown": lambda key: key.replace("-", "\\-"),
    "grep colours": lambda key: key.replace("sk-or-", "\x1b[01;31m\x1b[Ksk-or-\x1b[m\x1b[K"),
    "word processor": lambda key: key.replace("-", "\u2011").replace("v1", "v\u200b1"),
    "dashes in Windows-1252": lambda key: key.replace("-", "\u2013").encode("cp1252"),
    "hyphens in UTF-16": lambda key: key.replace("-", "\u2011").encode("utf-16"),
    "signs in UTF-16-BE": lambda key: key.replace("-", "\u2212\u2060").encode("utf-16-be"),
    "torn UTF-16": lambda key: f"Bearer {key}\n".encode("utf-16")[5:],
    "between NULs": lambda key: f"\1abc\0{key}\0abc123",
    "quoted email": lambda key: "> " + wrapped(key, 30, "\n> "),
    "wrapped after the prefix": lambda key: key.replace("v1-", "v1-\n"),
    "concatenated in code": lambda key: f'"{key[:40]}" +\n  "{key[40:]}"',
    "upper case": str.upper,
    "end of a sentence": lambda key: f"{key}. added",
    "process environment": lambda key: f"A={key}\0B=1\0",
    "beside its mask": lambda key: f"{key[:12]}…{key[-3:]} {key[:30]}... {key}",
    "beside its hash": lambda key: f"{sha256(key)} {key}",
}


@pytest.mark.parametrize("name", ENCODINGS)
def test_an_encoded_key_is_found_alone_and_next_to_a_plain_key(name: str) -> None:
    encoded = ENCODINGS[name](KEY)
    data = encoded.encode() if isinstance(encoded, str) else encoded
    assert reported_candidates(data) == [sha256(KEY)]
    for mixed in (f"A={PLAIN}\n".encode() + data, data + f"\nAB={PLAIN}".encode()):
        assert sorted(reported_candidates(mixed)) == sorted(map(sha256, (KEY, PLAIN)))


@pytest.mark.parametrize("before", range(3))
@pytest.mark.parametrize("label", ["e", "en", "env", ".env"])
def test_keys_in_a_base64_env_file_are_found_at_any_alignment(before: int, label: str) -> None:
    file = f"# é?>~{'x' * before}\nA={KEY}\n# why???\nB={PLAIN}"
    manifest = f"{label}: " + wrapped(b64(file), 76, "\n  ")
    assert sorted(reported_candidates(manifest)) == sorted(map(sha256, (KEY, PLAIN)))


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("before", [b"", b"UTF-8\n"])
def test_a_mask_with_an_ellipsis_is_found_in_any_encoding(encoding: str, before: bytes) -> None:
    data = before + f"key {KEY[:12]}…{KEY[-4:]}\n".encode(encoding)
    assert find_candidates(data).reported == (MaskedKey(KEY[:12], KEY[-4:]),)


@pytest.mark.parametrize(
    "damaged",
    [KEY[:50], b64(KEY)[:70], f"sk-or-v1-****{KEY[-4:]}", f"{KEY[:60]}\n{'a' * 20}"],
    ids=["truncated", "truncated base64", "only its end", "joined with other text"],
)
def test_a_damaged_key_is_a_candidate_that_an_unknown_key_response_does_not_clear(
    damaged: str,
) -> None:
    first, second = find_candidates(f"{PLAIN}\n{damaged}".encode()).reported
    assert (first.hash, first.error_if_unknown) == (sha256(PLAIN), "")
    assert "seems to be truncated" in second.error_if_unknown


@pytest.mark.parametrize(
    "mask", ["*" * 8, "*" * 64, "…", "ab****", "****ab", f"****{KEY[-4:]}", f"…{KEY[-4:]}"]
)
def test_a_placeholder_that_names_no_further_key_is_not_a_candidate(mask: str) -> None:
    assert reported_candidates(f"api_key=sk-or-v1-{mask}\nBearer {KEY}") == [sha256(KEY)]


def test_a_placeholder_does_not_make_a_hash_incidental() -> None:
    assert reported_candidates(f"sk-or-v1-******** {sha256(KEY)}") == [sha256(KEY)[:12]]


def test_hashes_are_incidental_only_next_to_a_key() -> None:
    digest = sha256(KEY)
    (alone,) = find_candidates(digest.upper().encode()).reported
    assert isinstance(alone, HexDigits)
    for key in (PLAIN, f"{PLAIN[:12]}...{PLAIN[-3:]}"):
        candidates = find_candidates(f"{key} {digest} {digest} {'f' * 128}".encode())
        assert [digits.as_hash().hash for digits in candidates.incidental] == [digest]
        assert digest not in repr(candidates), "64 hex digits may be a secret"


def test_compressed_input_is_rejected() -> None:
    with pytest.raises(InvalidRequestError, match="compressed file of type gzip"):
        find_candidates(gzip.compress(KEY.encode()))


@pytest.mark.parametrize("prefix", ["", "sk-or-v1-"])
def test_too_many_keys_are_rejected(monkeypatch: pytest.MonkeyPatch, prefix: str) -> None:
    monkeypatch.setattr(candidates, "MAX_KEYS", 2)
    text = "\n".join(prefix + sha256(seed) for seed in "abc")
    with pytest.raises(InvalidRequestError, match="names 3 keys, and the limit is 2"):
        find_candidates(text.encode())


def test_terminal_line_editing_is_applied_to_the_input() -> None:
    assert apply_line_editing(b"wrong\x15abx\x7fc\n\x7f\x1b[200~d\x1b[201~\x04") == b"abc\nd"
