"""Decoding of user-supplied text files, whichever encoding they were saved in."""

from __future__ import annotations

import codecs

# UTF-32 comes first, because its little-endian mark begins with that of UTF-16.
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)

_SAMPLE_BYTES = 64


def detect_wide_encoding(head: bytes) -> str | None:
    """Return the UTF-16 or UTF-32 codec of a file that begins with `head`, or None for other files.

    Windows PowerShell writes UTF-16 for `>`. Without a byte order mark, UTF-16 is recognized only
    if the file begins with Latin text, in which every second byte is zero.
    """
    for mark, encoding in _BYTE_ORDER_MARKS:
        if head.startswith(mark):
            return encoding
    even, odd = head[0:_SAMPLE_BYTES:2], head[1:_SAMPLE_BYTES:2]
    if odd and all(even) and not any(odd):
        return "utf-16-le"
    if odd and all(odd) and not any(even):
        return "utf-16-be"
    return None


def decode_text(data: bytes) -> str:
    """Decode a file, without its byte order mark. Bytes that are invalid become U+FFFD.

    Text that is not Unicode is read as Windows-1252. Keys, names and numbers are ASCII, so the
    choice among the legacy encodings does not matter.
    """
    if encoding := detect_wide_encoding(data):
        return data.decode(encoding, "replace")
    data = data.removeprefix(codecs.BOM_UTF8)
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data.decode("cp1252", "replace")
