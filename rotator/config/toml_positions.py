"""Finds the position of each key and value in a TOML document, which `tomllib` does not report.

The scanner does not validate anything, because `tomllib` has already parsed the document.
"""

import re
import tomllib
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache

from rotator.structs import Frozen

KeyPath = tuple[str | int, ...]
"""The keys and array indexes that lead to a value, such as ``("target", 2, "name")``."""

BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")
_BARE_VALUE = re.compile(r"(?:[ \t]*[^,\]}#\s])*")
_MAX_KEY_DEPTH = 100
"""The most segments in a dotted key. Each prefix is stored, so memory use is quadratic."""

_WHITESPACE_OR_COMMENT = re.compile(r"(?:[ \t\r\n]|#[^\n]*)*")


class Statement(Frozen):
    """A table's header, or a ``key = value`` pair, which may be inside an inline table.

    Attributes:
        path: the table or the key that the statement defines.
        table: the table to which the key is relative. For a header, that is its own table.
        span: the statement's characters, without a comment after it.
    """

    path: KeyPath
    table: KeyPath
    span: slice

    @property
    def is_header(self) -> bool:
        return self.path == self.table


def index_key_lines(document: str) -> Mapping[KeyPath, int]:
    """Map each table, key and array element to its line number, counted from 1.

    The line of a table is the line of its first header or dotted key. If the scanner meets syntax
    that it cannot handle, the result contains the lines that it has found up to that point.
    """
    return _scan(document.replace("\r\n", "\n")).lines


def index_value_spans(document: str) -> Mapping[KeyPath, slice]:
    """Return the slice of the document that each value occupies, by key path.

    A table that has a header or dotted keys is not included. If the scanner meets syntax that it
    cannot handle, the result contains the values that it has found up to that point.
    """
    return _scan(document).spans


def index_statements(document: str) -> Sequence[Statement]:
    """Return the statements of a document, in the order in which they end.

    If the scanner meets syntax that it cannot handle, the result ends at that point.
    """
    return _scan(document).statements


@lru_cache(maxsize=1)
def _scan(document: str) -> _TomlScanner:
    """Scan a document. The result is cached, because one edit looks up many positions."""
    scanner = _TomlScanner(document)
    with suppress(IndexError, ValueError, RecursionError):
        scanner.scan_document()
    return scanner


def find_line(lines: Mapping[KeyPath, int], path: KeyPath) -> int | None:
    """Return the line of a key path, or of its closest ancestor that is in the document."""
    for length in range(len(path), 0, -1):
        if path[:length] in lines:
            return lines[path[:length]]
    return None


class _TomlScanner:
    """Recursive-descent scanner that records the first line of each key path in `lines`.

    Each ``_scan_*`` method consumes one syntax element and leaves `offset` just after it.
    """

    def __init__(self, text: str) -> None:
        self.text = text
        self.offset = 0
        self.lines: dict[KeyPath, int] = {}
        self.spans: dict[KeyPath, slice] = {}
        self.statements: list[Statement] = []
        self._line_starts = [0, *(newline.end() for newline in re.finditer("\n", text))]
        # The number of tables scanned so far in each array of tables.
        self._table_array_lengths: dict[KeyPath, int] = {}

    def scan_document(self) -> None:
        """Scan the whole text, and fill `lines`, `spans` and `statements`."""
        table: KeyPath = ()
        while self._peek_token():
            if self.text.startswith("[[", self.offset):
                table = self._scan_header("[[", "]]")
            elif self.text[self.offset] == "[":
                table = self._scan_header("[", "]")
            else:
                self._scan_key_value(table)

    def _peek_token(self) -> str:
        """Skip whitespace and comments, then return the next character, or "" at the end."""
        match = _WHITESPACE_OR_COMMENT.match(self.text, self.offset)
        self.offset = match.end() if match else self.offset
        return self.text[self.offset : self.offset + 1]

    def _expect(self, token: str) -> None:
        """Consume `token` after optional whitespace, or raise `ValueError`."""
        self._peek_token()
        if not self.text.startswith(token, self.offset):
            raise ValueError(token)
        self.offset += len(token)

    def _record_line(self, path: KeyPath, offset: int) -> None:
        """Record the line of a character offset for a key path, unless the path has a line."""
        self.lines.setdefault(path, bisect_right(self._line_starts, offset))

    def _scan_header(self, opening: str, closing: str) -> KeyPath:
        """Consume a ``[table]`` or ``[[array]]`` header and return the path of the new table."""
        start = self.offset
        self._expect(opening)
        keys = self._scan_dotted_key()
        self._expect(closing)
        path: KeyPath = ()
        for depth, key in enumerate(keys):
            path += (key,)
            self._record_line(path, start)
            if opening == "[[" and depth == len(keys) - 1:
                self._table_array_lengths[path] = self._table_array_lengths.get(path, 0) + 1
            if path in self._table_array_lengths:
                path += (self._table_array_lengths[path] - 1,)
                self._record_line(path, start)
        self.statements.append(Statement(path, path, slice(start, self.offset)))
        return path

    def _scan_key_value(self, table: KeyPath) -> None:
        """Consume ``key = value`` in the table at `table`, and record the key's line."""
        self._peek_token()
        start = self.offset
        path = table
        for key in self._scan_dotted_key():
            path += (key,)
            self._record_line(path, start)
        self._expect("=")
        self._scan_value(path)
        self.statements.append(Statement(path, table, slice(start, self.offset)))

    def _scan_dotted_key(self) -> list[str]:
        """Consume a key such as ``a.b``, and return its unquoted segments."""
        keys = [self._scan_key()]
        while self._peek_token() == ".":
            self.offset += 1
            if len(keys) == _MAX_KEY_DEPTH:
                raise ValueError("too deep")
            keys.append(self._scan_key())
        return keys

    def _scan_key(self) -> str:
        """Consume one bare or quoted key segment and return it unquoted."""
        quote = self._peek_token()
        if quote and quote in "\"'":
            start = self.offset
            self._scan_string()
            return str(tomllib.loads(f"key = {self.text[start : self.offset]}")["key"])
        match = BARE_KEY.match(self.text, self.offset)
        if not match:
            raise ValueError("no key")
        self.offset = match.end()
        return match.group()

    def _scan_value(self, path: KeyPath) -> None:
        """Consume the value at `path`, and record its characters in `spans`."""
        first, start = self._peek_token(), self.offset
        if first == "[":
            self._scan_array(path)
        elif first == "{":
            self._scan_inline_table(path)
        elif first in {'"', "'"}:
            self._scan_string()
        else:
            match = _BARE_VALUE.match(self.text, self.offset)
            self.offset = match.end() if match else self.offset
        self.spans[path] = slice(start, self.offset)

    def _scan_array(self, path: KeyPath) -> None:
        """Consume the array at `path`, and record the line of each element."""
        self._expect("[")
        index = 0
        while self._peek_token() != "]":
            start = self.offset
            self._record_line((*path, index), start)
            self._scan_value((*path, index))
            if self.offset == start:
                raise ValueError("no value")
            index += 1
            if self._peek_token() == ",":
                self.offset += 1
        self._expect("]")

    def _scan_inline_table(self, path: KeyPath) -> None:
        self._expect("{")
        while self._peek_token() != "}":
            self._scan_key_value(path)
            if self._peek_token() == ",":
                self.offset += 1
        self._expect("}")

    def _scan_string(self) -> None:
        """Skip a basic, literal or multi-line string, without decoding it."""
        quote = self.text[self.offset]
        closing = quote * 3 if self.text.startswith(quote * 3, self.offset) else quote
        self.offset += len(closing)
        while not self.text.startswith(closing, self.offset):
            escaped = quote == '"' and self.text[self.offset] == "\\"
            self.offset += 2 if escaped else 1
            if self.offset > len(self.text):
                raise ValueError("no end")
        self.offset += len(closing)
        while len(closing) == 3 and self.text.startswith(quote, self.offset):
            self.offset += 1  # The content of a multi-line string may end in one or two quotes.
