"""Creating a key, which is the only call that is never retried."""

import gzip
import json
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest

from rotator.adapters.openrouter import OpenRouterIssuer
from rotator.core.keys.model import NewKeySpec
from rotator.errors import (
    OutcomeUnknownError,
    RejectedError,
    ServiceError,
    TransientError,
    UnauthorizedError,
)
from tests.integration.adapters.openrouter.conftest import MANAGEMENT, IssuerFor
from tests.support.network.loopback import Reply, drip, hang_up, head, raw, silence
from tests.support.openrouter.raw_server import (
    RawServer,
    error,
    page,
    reset,
    send_response,
    truncated,
)
from tests.support.openrouter.responses import HASH, PLAINTEXT, key_json

NEW = NewKeySpec(name="a key")
COMPLETE_BODY = {"key": PLAINTEXT, "data": key_json()}


def test_a_successful_create_returns_the_plaintext_and_the_key_metadata(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(send_response(201, COMPLETE_BODY))
    minted = issuer.create(NEW)
    assert minted.secret.reveal() == PLAINTEXT
    assert minted.key.hash == HASH
    assert minted.key.limits_known
    assert minted.key.created_at == datetime(2026, 3, 1, 10, tzinfo=UTC)
    assert server.calls == ["POST /keys"]


def test_the_create_request_has_exactly_the_expected_body_and_headers(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(send_response(201, COMPLETE_BODY, {"set-cookie": "session=1; Path=/"}))
    issuer.create(
        NewKeySpec(
            name="rotator:x",
            limit=0.0,
            limit_reset="weekly",
            include_byok_in_limit=True,
            expires_at=datetime(2026, 5, 1, 2, 3, 4, 567, tzinfo=timezone(timedelta(hours=2))),
            workspace_id="w",
            creator_user_id="u",
            external_user="e",
        )
    )
    issuer.create(NEW)
    full, bare = server.requests
    assert full.body == {
        "name": "rotator:x",
        "limit": 0.0,
        "limit_reset": "weekly",
        "include_byok_in_limit": True,
        "expires_at": "2026-05-01T00:03:04Z",
        "workspace_id": "w",
        "creator_user_id": "u",
        "external": {"user": "e"},
    }
    assert bare.body == {"name": "a key"}
    assert full.headers["authorization"] == f"Bearer {MANAGEMENT}"
    assert full.headers["accept"] == "application/json"
    assert full.headers["user-agent"].startswith("rotator/")
    assert "cookie" not in bare.headers


ODD: dict[str, tuple[Reply, str]] = {
    "200 instead of 201": (send_response(200, COMPLETE_BODY), HASH),
    "no data": (send_response(201, {"key": PLAINTEXT}), HASH),
    "data is null": (send_response(201, {"key": PLAINTEXT, "data": None}), HASH),
    "data is a list": (send_response(201, {"key": PLAINTEXT, "data": [1]}), HASH),
    "a hash that is none": (send_response(201, {"key": PLAINTEXT, "data": {"hash": 7}}), HASH),
    "the hash of something else": (
        send_response(201, {"key": PLAINTEXT, "data": {"hash": "ab" * 32}}),
        "ab" * 32,
    ),
    "every field of a wrong type": (
        send_response(201, {"key": PLAINTEXT, "data": {field: [{}] for field in key_json()}}),
        HASH,
    ),
    "an error beside it": (
        send_response(201, {**COMPLETE_BODY, "error": {"code": 500, "message": "x"}}),
        HASH,
    ),
    "bytes that are no text": (
        send_response(
            201, b'{"key": "' + PLAINTEXT.encode() + b'", "data": {"name": "\xff"}, "x": "\xff"}'
        ),
        HASH,
    ),
    "a number without end": (
        send_response(
            201, b'{"key": "' + PLAINTEXT.encode() + b'", "data": {"limit": ' + b"9" * 9000 + b"}}"
        ),
        HASH,
    ),
    "a byte order mark": (
        send_response(201, b"\xef\xbb\xbf" + json.dumps(COMPLETE_BODY).encode()),
        HASH,
    ),
    "not announced as json": (
        send_response(201, COMPLETE_BODY, {"content-type": "text/html"}),
        HASH,
    ),
    "cut behind the body": (
        raw(head(201, {"content-length": "9999"}) + b'{"key": "' + PLAINTEXT.encode() + b'"}'),
        HASH,
    ),
    "ended by the connection": (
        raw(head(201, {}) + b'{"key": "' + PLAINTEXT.encode() + b'"}'),
        HASH,
    ),
}


@pytest.mark.parametrize("odd", ODD)
def test_the_plaintext_is_kept_even_if_the_rest_of_the_response_is_malformed(
    server: RawServer, issuer: OpenRouterIssuer, odd: str
) -> None:
    reply, key_hash = ODD[odd]
    server.will(reply)
    minted = issuer.create(NEW)
    assert minted.secret.reveal() == PLAINTEXT
    assert minted.key.hash == key_hash
    assert minted.key.name in {"a key", "\ufffd"}
    assert minted.key.disabled is False
    assert server.calls == ["POST /keys"]


def test_limits_missing_from_the_response_are_unknown(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(send_response(201, {"key": PLAINTEXT, "data": {"hash": HASH}}))
    minted = issuer.create(NEW)
    assert not minted.key.limits_known
    assert minted.key.created_at is None


FAULTS: dict[str, tuple[Reply, type[ServiceError]]] = {
    "400": (error(400), RejectedError),
    "402": (error(402), RejectedError),
    "403": (error(403), RejectedError),
    "404": (error(404), RejectedError),
    "409": (error(409), TransientError),
    "403 from a proxy": (page(403), TransientError),
    "401": (error(401), UnauthorizedError),
    "429": (error(429), TransientError),
    "408": (error(408), OutcomeUnknownError),
    "500": (error(500), OutcomeUnknownError),
    "502 from a proxy": (page(502), OutcomeUnknownError),
    "503 with a delay": (error(503, headers={"retry-after": "5"}), OutcomeUnknownError),
    "301": (
        send_response(301, {}, {"location": "https://elsewhere.example/keys"}),
        OutcomeUnknownError,
    ),
    "302": (send_response(302, {}, {"location": "/api/v1/keys"}), OutcomeUnknownError),
    "307": (send_response(307, {}, {"location": "/api/v1/keys"}), OutcomeUnknownError),
    "308": (send_response(308, {}, {"location": "/api/v1/keys"}), OutcomeUnknownError),
    "201 without a key": (
        send_response(201, {"data": {**key_json(), "key": PLAINTEXT}}),
        OutcomeUnknownError,
    ),
    "201 with an empty key": (send_response(201, {"key": ""}), OutcomeUnknownError),
    "201 with a key of two lines": (
        send_response(201, {"key": "sk-or-v1-a\nb"}),
        OutcomeUnknownError,
    ),
    "201 with half a surrogate": (send_response(201, b'{"key": "\\ud800"}'), OutcomeUnknownError),
    "201 that is a list": (send_response(201, [COMPLETE_BODY]), OutcomeUnknownError),
    "201 that is nothing": (send_response(201, b""), OutcomeUnknownError),
    "201 that is html": (page(201), OutcomeUnknownError),
    "201 nested without end": (
        send_response(201, b'{"key":' + b"[" * 200_000),
        OutcomeUnknownError,
    ),
    "204": (raw(head(204, {})), OutcomeUnknownError),
    "201 cut": (truncated(201, COMPLETE_BODY), OutcomeUnknownError),
    "403 cut": (truncated(403, {"error": {"code": 403, "message": "x"}}), OutcomeUnknownError),
    "403 ended by the connection": (raw(head(403, {}) + b'{"error":'), OutcomeUnknownError),
    "429 cut": (truncated(429, {"error": {"code": 429, "message": "x"}}), OutcomeUnknownError),
    "201 that is compressed, which nobody asked for": (
        send_response(
            201, gzip.compress(json.dumps(COMPLETE_BODY).encode()), {"content-encoding": "gzip"}
        ),
        OutcomeUnknownError,
    ),
    "201 too large": (send_response(201, b'{"key":"' + b"x" * 2_000_000), OutcomeUnknownError),
    "a hang-up": (hang_up(), OutcomeUnknownError),
    "a reset": (reset(), OutcomeUnknownError),
    "no HTTP": (raw(b"SSH-2.0-OpenSSH\r\n\r\n"), OutcomeUnknownError),
    "half a header": (raw(b"HTTP/1.1 201 Crea"), OutcomeUnknownError),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_create_is_sent_once_whatever_happens(
    server: RawServer, issuer: OpenRouterIssuer, fault: str
) -> None:
    reply, kind = FAULTS[fault]
    server.will(reply)
    with pytest.raises(ServiceError) as caught:
        issuer.create(NEW)
    assert type(caught.value) is kind
    assert server.calls == ["POST /keys", *(["GET /key"] if kind is UnauthorizedError else [])]


SLOW: dict[str, Reply] = {
    "silence": silence(),
    "a body that drips": drip(head(201, {"content-length": "100000"}) + b'{"key": "', b"x"),
    "headers that drip": drip(b"HTTP/1.1 201 Created\r\n", b"a: b\r\n"),
    "a status line that drips": drip(b"", b"H"),
}


@pytest.mark.parametrize("slow", SLOW)
def test_a_timed_out_create_is_reported_as_unknown_and_never_sent_again(
    server: RawServer, short_timeout_issuer: OpenRouterIssuer, slow: str
) -> None:
    server.will(SLOW[slow])
    with pytest.raises(OutcomeUnknownError):
        short_timeout_issuer.create(NEW)
    assert server.wait_for_calls(1) == ["POST /keys"]


def test_a_create_whose_connection_is_refused_is_a_transient_error(issuer_for: IssuerFor) -> None:
    with RawServer() as gone:
        url = gone.url
    with pytest.raises(TransientError) as caught:
        issuer_for(url).create(NEW)
    assert not caught.value.pauses_writes


def test_a_rejected_create_carries_its_status(server: RawServer, issuer: OpenRouterIssuer) -> None:
    server.will(error(403, "Only management keys can perform this operation"))
    with pytest.raises(RejectedError, match="Only management keys") as caught:
        issuer.create(NEW)
    assert caught.value.status == 403


def test_a_redirect_is_named_without_its_query(server: RawServer, issuer: OpenRouterIssuer) -> None:
    server.will(send_response(302, {}, {"location": "https://u:p@login.example/page?token=x"}))
    with pytest.raises(OutcomeUnknownError, match="302") as caught:
        issuer.create(NEW)
    assert "https://login.example/page" in str(caught.value)
    assert "token" not in str(caught.value)


def test_a_redirect_to_an_unparsable_address_leaves_the_outcome_unknown(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(send_response(302, {}, {"location": "http://[nowhere"}))
    with pytest.raises(OutcomeUnknownError, match="unreadable address"):
        issuer.create(NEW)


def test_a_rate_limited_create_says_for_how_long_writes_pause(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(error(429, headers={"retry-after": "17"}))
    with pytest.raises(TransientError) as caught:
        issuer.create(NEW)
    assert (caught.value.retry_after, caught.value.pauses_writes) == (17.0, True)


def test_unknown_response_fields_are_ignored(server: RawServer, issuer: OpenRouterIssuer) -> None:
    extra: dict[str, Any] = {**COMPLETE_BODY, "new": 1, "data": key_json(new_field={"a": 1})}
    server.will(send_response(201, extra))
    assert issuer.create(NEW).key.limit == 50.0


def test_threads_may_share_one_adapter(server: RawServer, issuer: OpenRouterIssuer) -> None:
    server.will(*(send_response(201, {"key": f"sk-or-v1-{number}"}) for number in range(33)))
    with ThreadPoolExecutor(8) as pool:
        minted = list(pool.map(lambda _: issuer.create(NEW), range(32)))
    assert len({new_key.key.hash for new_key in minted}) == 32
    assert all(new_key.key.hash == new_key.secret.sha256() for new_key in minted)
    assert len(server.calls) == 32
