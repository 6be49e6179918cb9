"""An account whose keys change between the pages of a listing."""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field

import httpx

from tests.support.openrouter.responses import key_json, mock_response


def hash_of(number: int) -> str:
    return hashlib.sha256(str(number).encode()).hexdigest()


@dataclass
class Account:
    """An account whose keys can change during a listing, served through a mock transport."""

    keys: dict[str, list[int]]
    size: int = 100
    after_page: Callable[[int], None] = lambda _: None
    queries: list[dict[str, str]] = field(default_factory=list)

    def handle(self, request: httpx.Request) -> httpx.Response:
        query = dict(request.url.params)
        self.queries.append(query)
        keys = self.keys[query.get("workspace_id", "")]
        offset = int(query["offset"])
        data = [key_json(hash_of(number)) for number in keys[offset : offset + self.size]]
        self.after_page(len(self.queries))
        return mock_response(200, {"data": data})

    def offsets(self) -> list[int]:
        return [int(query["offset"]) for query in self.queries]
