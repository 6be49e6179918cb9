"""Vault's failure responses, grouped by what a client can conclude from them."""

from rotator.errors import (
    CheckAndSetConflictError,
    MissingMountError,
    RejectedError,
    ServiceError,
    TooLargeError,
    TransientError,
)
from tests.integration.adapters.vault.raw_vault import (
    CREATED,
    DATE,
    errors,
    page,
    send_response,
    truncated,
)
from tests.support.network.loopback import Reply, drip, hang_up, head, raw, silence

MISMATCH = "check-and-set parameter did not match the current version"
NO_ROUTE = 'no handler for route "secret/data/a". route entry not found.'

NEVER_COMPLETE: dict[str, Reply] = {
    "silence": silence(),
    "a dripping body": drip(head(200, {"Date": DATE, "Content-Length": "999999"}), b" "),
    "dripping headers": drip(b"HTTP/1.1 200 OK\r\nDate: " + DATE.encode() + b"\r\nX: ", b"x"),
    "a dripping chunk": drip(head(200, {"Transfer-Encoding": "chunked"}) + b"fffff\r\n", b" "),
}

NOT_UNDERSTOOD: dict[str, Reply] = {
    "nothing at all": hang_up(),
    "a cut answer": truncated(200, {"data": {"version": 3, "created_time": CREATED}}),
    "not HTTP": raw(b"SSH-2.0-OpenSSH_9.2\r\n"),
    **NEVER_COMPLETE,
    "endless headers": raw(b"HTTP/1.1 200 OK\r\n" + b"X: y\r\n" * 5000),
    "a page with 200": page(200),
    "a page with 403": page(403),
    "a page with 404": page(404),
    "a page with 429": page(429),
    "a page with 503": page(503),
    "another API's 404": send_response(404, {"message": "no Route matched with those values"}),
    "another API's 200": send_response(200, {"message": "hello"}),
    "a 200 without data": send_response(200, {"data": None}),
    "versions without their times": send_response(
        200, {"data": {"current_version": 1, "versions": {"1": {}}, "metadata": {"version": 1}}}
    ),
    "an empty 200": send_response(200, b""),
    "a list": send_response(200, [1, 2]),
    "broken compression": send_response(200, b"not gzip", content_encoding="gzip"),
    "deeply nested JSON": send_response(200, b"[" * 100_000),
    "a failure": errors(500, "internal error"),
    "a bad gateway": errors(502, "bad gateway"),
    "a gateway timeout": page(504),
}

NOTHING_HAPPENED: dict[str, tuple[Reply, type[ServiceError]]] = {
    "another version": (errors(400, MISMATCH), CheckAndSetConflictError),
    "a bad request": (errors(400, "no data provided"), RejectedError),
    "too large": (errors(413, "request body too large"), TooLargeError),
    "too large for a proxy": (page(413), TooLargeError),
    "too large for Consul": (
        errors(500, "1 error occurred:\n\t* Failed request: Request body(667205 bytes) too large"),
        TooLargeError,
    ),
    "too large for its storage": (
        errors(500, "1 error occurred:\n\t* put failed due to value being too large\n\n"),
        TooLargeError,
    ),
    "an engine that gets versions": (
        errors(400, "Upgrading from non-versioned to versioned data. This backend will be back"),
        TransientError,
    ),
    "a method not allowed": (errors(405), RejectedError),
    "no mount": (errors(404, NO_ROUTE), MissingMountError),
    "too many": (errors(429, "rate limit quota exceeded", retry_after="7"), TransientError),
}
