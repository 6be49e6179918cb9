"""The simulated OpenRouter's rate limits: writes per day, and requests per minute and address."""

import http.client
import json
from typing import Any
from urllib.parse import urlsplit

from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.server import Sandbox
from tests.support.clock import ManualClock

UNKNOWN_KEY_PATH = f"/keys/{'ab' * 32}"


def call(
    sandbox: Sandbox,
    method: str,
    path: str,
    body: Any = None,
    *,
    key: str = "",
    address: str = "127.0.0.1",
) -> tuple[int, dict[str, str]]:
    """Send a request, and return the status and the rate limit headers."""
    url = urlsplit(sandbox.openrouter_url)
    connection = http.client.HTTPConnection(
        url.hostname or "", url.port, timeout=60, source_address=(address, 0)
    )
    headers = {"Authorization": f"Bearer {key or sandbox.management_key}"}
    payload = None if body is None else json.dumps(body)
    connection.request(method, url.path + path, payload, headers)
    response = connection.getresponse()
    response.read()
    connection.close()
    response_headers = {name.lower(): value for name, value in response.getheaders()}
    return response.status, {
        name: value
        for name, value in response_headers.items()
        if name.startswith(("x-ratelimit", "retry"))
    }


def test_all_key_writes_share_one_quota_until_midnight_utc_even_if_they_are_rejected(
    sandbox: Sandbox, clock: ManualClock
) -> None:
    sandbox.account.changes_per_day = 4
    sandbox.faults.add(Fault(kind=FaultKind.ERROR, method="POST", status=403))
    assert call(sandbox, "POST", "/keys", {"name": "x"})[0] == 403  # like an account restriction
    assert call(sandbox, "POST", "/keys", {"name": ""})[0] == 400
    assert call(sandbox, "PATCH", UNKNOWN_KEY_PATH, {"disabled": True})[0] == 404
    assert call(sandbox, "GET", "/keys")[0] == 200
    assert call(sandbox, "DELETE", UNKNOWN_KEY_PATH, key="sk-or-v1-of-somebody-else")[0] == 401
    assert call(sandbox, "DELETE", UNKNOWN_KEY_PATH)[0] == 404

    midnight = "1772668800000"  # 5 March 2026, in milliseconds
    expected_headers = {
        "x-ratelimit-limit": "4",
        "x-ratelimit-remaining": "0",
        "x-ratelimit-reset": midnight,
    }
    assert call(sandbox, "POST", "/keys", {"name": "x"}) == (429, expected_headers)
    assert call(sandbox, "GET", "/keys")[0] == 200
    clock.advance(hours=12)
    assert call(sandbox, "POST", "/keys", {"name": "x"})[0] == 201


def test_each_address_has_a_per_minute_limit_for_each_endpoint(
    sandbox: Sandbox, clock: ManualClock
) -> None:
    sandbox.account.calls_per_minute = {"GET /keys": 2, "PATCH /keys/{hash}": 1}
    assert [call(sandbox, "GET", "/keys")[0] for _ in range(2)] == [200, 200]
    assert call(sandbox, "GET", "/keys?offset=100") == (429, {})  # no header says when to retry
    assert call(sandbox, "GET", "/keys", address="127.0.0.2")[0] == 200
    assert call(sandbox, "GET", "/key")[0] == 200
    assert call(sandbox, "PATCH", UNKNOWN_KEY_PATH, {"disabled": True})[0] == 404
    assert call(sandbox, "DELETE", UNKNOWN_KEY_PATH)[0] == 429  # PATCH and DELETE share a count
    clock.advance(minutes=1)
    assert call(sandbox, "GET", "/keys")[0] == 200
