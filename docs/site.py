"""MkDocs hook that rewrites links to files outside docs/ so that they point to the repository."""

from typing import Any


def on_page_markdown(markdown: str, *, config: Any, **_: object) -> str:
    return markdown.replace("](../", f"]({config.repo_url}/blob/HEAD/")
