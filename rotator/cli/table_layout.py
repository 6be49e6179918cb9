"""Fits a table into the width of a terminal.

These steps are applied in order until the table fits:

1. Move the detail columns to an indented line below their row.
2. Truncate the names to a length that still identifies most of them.
3. Wrap cells between words, the widest column first.
4. Truncate the names further.
5. Give up on columns, and print each row as a paragraph.

Outside the columns, a word that is wider than the terminal continues on the next line.
"""

from collections.abc import Collection, Iterator, Sequence
from itertools import zip_longest

from rich.cells import cell_len, chop_cells, set_cell_size

_GAP = "  "
_CONTINUATION_INDENT = "    "
_COMFORTABLE_NAME_WIDTH = 32
_MIN_NAME_WIDTH = 16
_MIN_SHORTENED_WIDTH = 10
_EMPTY_CELLS = ("", "-")


def fit_table(
    table: Sequence[Sequence[str]],
    width: int,
    *,
    name_column: int,
    right_aligned: Collection[int] = (),
    detail_columns: Sequence[int] = (),
) -> list[list[str]]:
    """Return the lines of each row of a table, whose first row is the header.

    Args:
        name_column: the index of the only column that may be truncated.
        detail_columns: the indexes of the columns that may move below their row, in that order.
    """
    header = table[0]
    widths = {index: max(cell_len(row[index]) for row in table) for index in range(len(header))}

    def excess() -> int:
        """Return by how many columns the table is currently too wide, or 0 if it fits."""
        return max(0, sum(widths.values()) + len(_GAP) * (len(widths) - 1) - width)

    def truncate_names(min_width: int) -> None:
        """Narrow the name column in `widths` until the table fits, but not below `min_width`."""
        if widths.get(name_column, 0) > min_width:
            widths[name_column] = max(min_width, widths[name_column] - excess())

    for index in detail_columns:
        if excess():
            del widths[index]
    truncate_names(_COMFORTABLE_NAME_WIDTH)
    longest_words = {
        index: max(cell_len(word) for row in table for word in row[index].split(" "))
        for index in widths
        if index != name_column
    }
    while excess() and (
        wrappable := [index for index, word in longest_words.items() if widths[index] > word]
    ):
        widths[max(wrappable, key=widths.__getitem__)] -= 1
    truncate_names(_MIN_NAME_WIDTH)
    if excess():
        others = range(1, len(header))
        paragraphs = (
            [*_fold("", row[0], width), *_labeled_lines(header, row, others, width)]
            for row in table[1:]
        )
        return [[], *paragraphs]

    def column_lines(row: Sequence[str]) -> list[str]:
        """Return the lines of one row, without the columns that were moved below it."""
        cells = [
            [_truncate(row[index], size)] if index == name_column else _wrap_cell(row[index], size)
            for index, size in widths.items()
        ]
        return [
            _GAP.join(
                _pad(text, size, right=index in right_aligned)
                for text, (index, size) in zip(texts, widths.items(), strict=True)
            ).rstrip()
            for texts in zip_longest(*cells, fillvalue="")
        ]

    moved = sorted(set(detail_columns) - widths.keys())
    rows = ([*column_lines(row), *_labeled_lines(header, row, moved, width)] for row in table[1:])
    return [column_lines(header), *rows]


def shorten_columns(
    table: Sequence[Sequence[str]], width: int, indexes: Sequence[int]
) -> list[list[str]]:
    """Return the table with some columns narrowed, in that order, until each row fits one line."""
    widths = [max(map(cell_len, column)) for column in zip(*table, strict=True)]
    for min_width in (_COMFORTABLE_NAME_WIDTH, _MIN_NAME_WIDTH, _MIN_SHORTENED_WIDTH):
        for index in indexes:
            excess = sum(widths) + len(_GAP) * (len(widths) - 1) - width
            widths[index] = min(widths[index], max(min_width, widths[index] - excess))
    return [list(map(_shorten, row, widths, strict=False)) for row in table]


def _shorten(text: str, width: int) -> str:
    """Return `text` cut in the middle to fit `width`, because similar names differ at their ends."""
    if cell_len(text) <= width:
        return text
    return _truncate(text, width - width // 2) + set_cell_size(text[::-1], width // 2)[::-1]


def _labeled_lines(
    header: Sequence[str], row: Sequence[str], indexes: Sequence[int], width: int
) -> Iterator[str]:
    """Yield an indented ``title: value`` for each of these cells that has a value."""
    for index in indexes:
        if row[index] not in _EMPTY_CELLS:
            yield from _fold(f"  {header[index].lower()}:", row[index], width)


def _fold(label: str, text: str, width: int) -> list[str]:
    """Return `label` and `text` in lines of at most `width` terminal cells, with nothing omitted.

    Lines end between words, unless a word does not fit on a line of its own.
    """
    continuation_width = max(2, width - len(_CONTINUATION_INDENT))  # a character can be two wide
    lines = [label]
    for word in text.split():
        extended = f"{lines[-1]} {word}" if lines[-1] else word
        if cell_len(extended) <= width:
            lines[-1] = extended
        else:
            lines += [_CONTINUATION_INDENT + part for part in chop_cells(word, continuation_width)]
    if len(lines) > 1 and not lines[0]:
        return [lines[1].lstrip(), *lines[2:]]
    return lines


def _wrap_cell(text: str, width: int) -> list[str]:
    """Return a cell's lines, split between words. A word wider than `width` is not broken."""
    lines: list[str] = []
    for word in text.split(" "):
        if lines and cell_len(f"{lines[-1]} {word}") <= width:
            lines[-1] += f" {word}"
        else:
            lines.append(word)
    return lines


def _truncate(text: str, width: int) -> str:
    """Return `text` if it fits `width` terminal cells, or else cut to fit, with an ellipsis."""
    return text if cell_len(text) <= width else f"{set_cell_size(text, width - 1)}\u2026"


def _pad(text: str, width: int, *, right: bool) -> str:
    """Return `text` padded with spaces to `width` terminal cells, right-aligned if `right`."""
    padding = " " * (width - cell_len(text))
    return padding + text if right else text + padding
