"""Pages through the key listing without missing a key, despite concurrent changes.

OpenRouter pages by offset, with 100 keys per page, newest first; a shorter page is the last. A key
created during the listing shifts the others down, so that one appears twice, which is harmless. A
deletion shifts them up, so that a key could fall between two pages.

Pages therefore overlap by one entry, and each page must start with a key that was already read. If
it does not, reading resumes half a page earlier. Restarting from the first page might never finish
in an account with thousands of keys and a deletion every few seconds.
"""

from collections.abc import Callable

from rotator.core.keys.model import IssuedKey

PAGE_SIZE = 100
"""The number of entries in every page but the last."""
PAGE_OVERLAP_ROWS = 10
"""Rows that two pages of attachments or policies share, because a deletion moves later rows up."""
MAX_PAGES = 1000
"""The maximum number of page requests for one listing."""

KeyPage = tuple[IssuedKey, ...]


def collect_key_pages(fetch_page: Callable[[int], KeyPage]) -> dict[str, IssuedKey] | str:
    """Return every key of a workspace by hash, or an error message if the listing never ends.

    Args:
        fetch_page: fetches the page at an offset. Its exceptions propagate.
    """
    keys: dict[str, IssuedKey] = {}
    offset = 0
    for _ in range(MAX_PAGES):
        page = fetch_page(offset)
        if offset and (not page or page[0].hash not in keys):
            offset = max(0, offset - PAGE_SIZE // 2)
            continue
        # The server ignores the offset if a later page starts with the very first key.
        if offset and page[0].hash == next(iter(keys)):
            return "the pages of the listing repeat themselves"
        keys.update((key.hash, key) for key in page)
        if len(page) < PAGE_SIZE:
            return keys
        offset += len(page) - 1
    return f"the listing does not end within {MAX_PAGES} pages"
