"""Reading the pages of a listing so that no key is missed.

OpenRouter pages by offset, 100 entries a page, newest first; a page with fewer is the last. If a
key is made meanwhile, the rest moves down and an entry comes twice, which does no harm. If one is
deleted, the rest moves up, and an entry falls between two pages. So each page must begin with a key
that is known. If it does not, reading goes on half a page further back. Starting over would never
end in an account of thousands of keys where one is deleted every few seconds.
"""

from __future__ import annotations

from collections.abc import Callable

from rotator.core.keys.model import IssuedKey

PAGE_SIZE = 100
"""Entries of a page that is not the last."""
MAX_PAGES = 1000
"""Pages of one workspace that are read at most."""

KeyPage = tuple[IssuedKey, ...]


def collect_key_pages(page_at: Callable[[int], KeyPage]) -> dict[str, IssuedKey] | str:
    """Return every key of one workspace by its hash, or why they could not be told.

    Args:
        page_at: fetches the page that begins at an offset; what it raises passes through.
    """
    found: dict[str, IssuedKey] = {}
    offset = 0
    for _ in range(MAX_PAGES):
        page = page_at(offset)
        if offset and (not page or page[0].hash not in found):
            offset = max(0, offset - PAGE_SIZE // 2)
            continue
        if offset and page[0].hash == next(iter(found)):
            return "the pages of the listing repeat themselves"
        found.update((key.hash, key) for key in page)
        if len(page) < PAGE_SIZE:
            return found
        offset += len(page) - 1
    return f"the listing does not end within {MAX_PAGES} pages"
