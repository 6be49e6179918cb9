"""Searching a file whose encoding is unknown."""

import codecs

import pytest

from rotator.core.encodings import decode_for_search

TEXT = "KEY=value\r\nOTHER=1\r\n"


@pytest.mark.parametrize(
    "data",
    [
        *map(TEXT.encode, ("utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32")),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-16")[:-1],
        TEXT[:11].encode("utf-8-sig") + TEXT[11:].encode("utf-16"),
    ],
)
def test_ascii_is_the_same_in_every_encoding_even_if_torn_or_mixed(data):
    assert decode_for_search(data) == TEXT


def test_another_character_still_separates_its_neighbors():
    assert decode_for_search("aéb".encode()) == "aéb"
    assert decode_for_search("aéb".encode("cp1252")) == "a\ufffdb"
