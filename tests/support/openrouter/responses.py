"""A sample key in the format of OpenRouter's API, and responses for a mock transport."""

import hashlib
import json
from collections.abc import Iterator
from typing import Any

import httpx

PLAINTEXT = "sk-or-v1-CANARYplaintextCANARY"
HASH = hashlib.sha256(PLAINTEXT.encode()).hexdigest()


def key_json(key_hash: str = HASH, **overrides: Any) -> dict[str, Any]:
    """Return a key object as the API returns it, with the given fields overridden."""
    return {
        "hash": key_hash,
        "name": "a key",
        "label": "sk-or-v1-0e6...c96",
        "disabled": False,
        "limit": 50.0,
        "limit_remaining": 12.5,
        "limit_reset": "monthly",
        "include_byok_in_limit": False,
        "usage": 37.5,
        "byok_usage": 1.5,
        "created_at": "2026-03-01T10:00:00.000000+00:00",
        "updated_at": None,
        "last_used_at": "2026-03-04T20:00:00Z",
        "expires_at": None,
        "creator_user_id": None,
        "workspace_id": "0d4c4f4e-0000-4000-8000-000000000001",
        **overrides,
    }


class Body(httpx.SyncByteStream):
    """A response body that has not been read yet, like one that arrives from the network."""

    def __init__(self, data: bytes) -> None:
        self.data = data

    def __iter__(self) -> Iterator[bytes]:
        yield self.data


def mock_response(status: int, value: Any, headers: Any = None) -> httpx.Response:
    """Build a response for `httpx.MockTransport`."""
    data = value if isinstance(value, bytes) else json.dumps(value).encode()
    length = {"content-length": str(len(data))}
    return httpx.Response(status, headers={**length, **(headers or {})}, stream=Body(data))
