"""Detecting the encoding of a text file."""

import codecs

import pytest

from rotator.core.encodings import decode_text, detect_wide_encoding

TEXT = "member,limit\r\nacme,5 €\r\n"


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.encode("cp1252"),
        TEXT.encode("utf-16"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-32"),
    ],
)
def test_text_is_the_same_in_every_encoding(data):
    assert decode_text(data) == TEXT


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf_16_is_recognized_without_a_byte_order_mark(encoding):
    assert decode_text("member,limit\n".encode(encoding)) == "member,limit\n"


@pytest.mark.parametrize("data", [b"", b"a", b"PK\x03\x04\x14\x00\x06\x00", b"\x00" * 64])
def test_short_and_binary_files_are_not_taken_for_utf_16(data):
    assert detect_wide_encoding(data) is None
