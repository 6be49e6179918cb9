"""Finds the line of each key in a TOML file, which `tomllib` does not tell.

`tomllib` has accepted the document before, so this scanner does not check anything.
"""

from __future__ import annotations

import re
import tomllib
from bisect import bisect_right
from collections.abc import Mapping
from contextlib import suppress

KeyPath = tuple[str | int, ...]
"""Keys and indexes from the top of the document, such as ``("target", 2, "name")``."""

_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")
_BARE_VALUE = re.compile(r"[^,\]}#\n]*")
_MAX_KEY_DEPTH = 100
# Parts of a key. The path of each one is stored.

_WHITESPACE_OR_COMMENT = re.compile(r"(?:[ \t\r\n]|#[^\n]*)*")


def index_key_lines(document: str) -> Mapping[KeyPath, int]:
    """Return the line, counted from 1, of each table, key and array element.

    The line of a table is that of its first header or dotted key. If the scanner gets lost, it returns
    what it has found so far.
    """
    scanner = _TomlScanner(document.replace("\r\n", "\n"))
    with suppress(IndexError, ValueError, RecursionError):
        scanner.document()
    return scanner.lines


def find_line(lines: Mapping[KeyPath, int], path: KeyPath) -> int | None:
    """Return the line of a path, or of the nearest thing around it that has one."""
    for length in range(len(path), 0, -1):
        if path[:length] in lines:
            return lines[path[:length]]
    return None


class _TomlScanner:
    def __init__(self, text: str) -> None:
        self.text = text
        self.at = 0
        self.lines: dict[KeyPath, int] = {}
        self._line_starts = [0, *(found.end() for found in re.finditer("\n", text))]
        self._table_array_lengths: dict[
            KeyPath, int
        ] = {}  # how many tables each array of tables has so far

    def document(self) -> None:
        table: KeyPath = ()
        while self._peek_token():
            if self.text.startswith("[[", self.at):
                table = self._scan_header("[[", "]]")
            elif self.text[self.at] == "[":
                table = self._scan_header("[", "]")
            else:
                self._scan_key_value(table)

    def _peek_token(self) -> str:
        """Skip blanks, newlines and comments. Return the next character, or ""."""
        found = _WHITESPACE_OR_COMMENT.match(self.text, self.at)
        self.at = found.end() if found else self.at
        return self.text[self.at : self.at + 1]

    def _expect(self, token: str) -> None:
        self._peek_token()
        if not self.text.startswith(token, self.at):
            raise ValueError(token)
        self.at += len(token)

    def _record_line(self, path: KeyPath, at: int) -> None:
        self.lines.setdefault(path, bisect_right(self._line_starts, at))

    def _scan_header(self, opening: str, closing: str) -> KeyPath:
        at = self.at
        self._expect(opening)
        keys = self._scan_dotted_key()
        self._expect(closing)
        path: KeyPath = ()
        for depth, key in enumerate(keys):
            path += (key,)
            self._record_line(path, at)
            if opening == "[[" and depth == len(keys) - 1:
                self._table_array_lengths[path] = self._table_array_lengths.get(path, 0) + 1
            if path in self._table_array_lengths:
                path += (self._table_array_lengths[path] - 1,)
                self._record_line(path, at)
        return path

    def _scan_key_value(self, table: KeyPath) -> None:
        self._peek_token()
        at = self.at
        path = table
        for key in self._scan_dotted_key():
            path += (key,)
            self._record_line(path, at)
        self._expect("=")
        self._scan_value(path)

    def _scan_dotted_key(self) -> list[str]:
        keys = [self._scan_key()]
        while self._peek_token() == ".":
            self.at += 1
            if len(keys) == _MAX_KEY_DEPTH:
                raise ValueError("too deep")
            keys.append(self._scan_key())
        return keys

    def _scan_key(self) -> str:
        quote = self._peek_token()
        if quote and quote in "\"'":
            start = self.at
            self._scan_string()
            return str(tomllib.loads(f"key = {self.text[start : self.at]}")["key"])
        found = _BARE_KEY.match(self.text, self.at)
        if not found:
            raise ValueError("no key")
        self.at = found.end()
        return found.group()

    def _scan_value(self, path: KeyPath) -> None:
        first = self._peek_token()
        if first == "[":
            self._scan_array(path)
        elif first == "{":
            self._scan_inline_table(path)
        elif first in {'"', "'"}:
            self._scan_string()
        else:
            found = _BARE_VALUE.match(self.text, self.at)
            self.at = found.end() if found else self.at

    def _scan_array(self, path: KeyPath) -> None:
        self._expect("[")
        index = 0
        while self._peek_token() != "]":
            start = self.at
            self._record_line((*path, index), start)
            self._scan_value((*path, index))
            if self.at == start:
                raise ValueError("no value")
            index += 1
            if self._peek_token() == ",":
                self.at += 1
        self._expect("]")

    def _scan_inline_table(self, path: KeyPath) -> None:
        self._expect("{")
        while self._peek_token() != "}":
            self._scan_key_value(path)
            if self._peek_token() == ",":
                self.at += 1
        self._expect("}")

    def _scan_string(self) -> None:
        quote = self.text[self.at]
        closing = quote * 3 if self.text.startswith(quote * 3, self.at) else quote
        self.at += len(closing)
        while not self.text.startswith(closing, self.at):
            escaped = quote == '"' and self.text[self.at] == "\\"
            self.at += 2 if escaped else 1
            if self.at > len(self.text):
                raise ValueError("no end")
        self.at += len(closing)
        while len(closing) == 3 and self.text.startswith(quote, self.at):
            self.at += 1  # a multi-line string may end in one or two quotes of its own
