"""Disabling, enabling and deleting keys: retries, and the read after an unclear response."""

from functools import partial
from typing import Any

import pytest

from rotator.adapters.openrouter import OpenRouterIssuer
from rotator.errors import (
    OutcomeUnknownError,
    RejectedError,
    ServiceError,
    TransientError,
    UnauthorizedError,
)
from rotator.secret import Secret
from tests.integration.adapters.openrouter.conftest import IssuerFor
from tests.support.clock import ManualClock
from tests.support.network.loopback import Reply, hang_up, head, raw, silence
from tests.support.openrouter.raw_server import (
    RawServer,
    error,
    page,
    send_response,
    truncated,
)
from tests.support.openrouter.responses import HASH, key_json

PATCH, GET, DELETE = f"PATCH /keys/{HASH}", f"GET /keys/{HASH}", f"DELETE /keys/{HASH}"
GONE = error(404, "Resource not found")
DELETED = send_response(200, {"deleted": True})
REDIRECT = send_response(307, {}, {"location": "/elsewhere"})


def key(*, disabled: bool, **other: Any) -> Reply:
    return send_response(200, {"data": key_json(disabled=disabled, **other)})


OFF, ON = key(disabled=True), key(disabled=False)


def outcome(call: Any, *arguments: Any) -> object:
    """Return the result of a call, or the type of the exception that it raises."""
    try:
        return call(*arguments)
    except ServiceError as failed:
        return type(failed)


def test_a_clean_disable_needs_no_read(server: RawServer, issuer: OpenRouterIssuer) -> None:
    server.will(OFF)
    assert issuer.set_disabled(HASH, True).disabled is True
    assert server.calls == [PATCH]
    assert server.requests[0].body == {"disabled": True}


def test_a_clean_enable_needs_no_read(server: RawServer, issuer: OpenRouterIssuer) -> None:
    server.will(ON)
    assert issuer.set_disabled(HASH, False).disabled is False
    assert server.calls == [PATCH]
    assert server.requests[0].body == {"disabled": False}


SETTLED_AS_DONE: dict[str, list[Reply]] = {
    "the answer shows another state": [ON],
    "the answer shows another key": [key(disabled=True, hash="ab" * 32)],
    "the answer has no data": [send_response(200, {})],
    "the answer is html": [page(200)],
    "an empty success": [raw(head(204, {}))],
    "a redirect": [REDIRECT],
    "a refusal": [error(403)],
    "a conflict": [error(409)],
    "a 404": [GONE],
    "a request time-out": [error(408)],
    "three 500": [error(500)] * 3,
    "three hang-ups": [hang_up()] * 3,
    "three cut answers": [truncated(200, {"data": key_json(disabled=True)})] * 3,
    "a rate limit after a lost answer": [hang_up(), error(429)],
    "a refused management key after a lost answer": [hang_up(), error(401)],
}


@pytest.mark.parametrize("case", SETTLED_AS_DONE)
def test_an_unclear_disable_succeeds_if_a_read_confirms_it(
    server: RawServer, issuer: OpenRouterIssuer, case: str
) -> None:
    replies = SETTLED_AS_DONE[case]
    server.will(*replies, OFF)
    assert issuer.set_disabled(HASH, True).disabled is True
    assert server.calls == [PATCH] * len(replies) + [GET]


@pytest.mark.parametrize("case", SETTLED_AS_DONE)
def test_an_unclear_delete_succeeds_if_a_read_confirms_it(
    server: RawServer, issuer: OpenRouterIssuer, case: str
) -> None:
    replies = SETTLED_AS_DONE[case]
    server.will(*replies, GONE)
    issuer.delete(HASH)
    assert server.calls == [DELETE] * len(replies) + [GET]


NOT_DONE: dict[str, tuple[list[Reply], type[ServiceError]]] = {
    "the answer is html": ([page(200)], OutcomeUnknownError),
    "a redirect": ([REDIRECT], OutcomeUnknownError),
    "a refusal": ([error(403)], RejectedError),
    "a request time-out": ([error(408)], OutcomeUnknownError),
    "three 500 of the API itself": ([error(500)] * 3, TransientError),
    "three 502": ([error(502)] * 3, OutcomeUnknownError),
    "three 503 of a proxy": ([page(503)] * 3, OutcomeUnknownError),
    "three hang-ups": ([hang_up()] * 3, OutcomeUnknownError),
    "a lost answer, then 500": ([hang_up(), error(500), error(500)], OutcomeUnknownError),
    "a lost answer, then a rate limit": ([hang_up(), error(429)], OutcomeUnknownError),
    "a lost answer, then a refusal": ([hang_up(), error(403)], OutcomeUnknownError),
}


@pytest.mark.parametrize("case", NOT_DONE)
def test_an_unconfirmed_change_has_an_unknown_outcome_if_it_could_still_take_effect(
    server: RawServer, issuer: OpenRouterIssuer, case: str
) -> None:
    replies, kind = NOT_DONE[case]
    server.will(*replies, ON)
    assert outcome(issuer.set_disabled, HASH, True) is kind
    server.will(*replies, OFF)
    assert outcome(issuer.delete, HASH) is kind
    assert server.calls == [DELETE] * len(replies) + [GET]


def test_a_response_that_contradicts_the_request_leaves_the_outcome_unknown(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(ON)
    assert outcome(issuer.set_disabled, HASH, True) is OutcomeUnknownError
    server.will(send_response(200, {"deleted": False}), OFF)
    assert outcome(issuer.delete, HASH) is OutcomeUnknownError
    server.will(hang_up(), ON, ON)
    assert outcome(issuer.set_disabled, HASH, True) is OutcomeUnknownError
    server.will(hang_up(), send_response(200, {"deleted": False}), OFF)
    assert outcome(issuer.delete, HASH) is OutcomeUnknownError


def test_the_confirming_read_is_retried_too(server: RawServer, issuer: OpenRouterIssuer) -> None:
    server.will(page(200), hang_up(), error(500), OFF)
    assert issuer.set_disabled(HASH, True).disabled is True
    assert server.calls == [PATCH, GET, GET, GET]


UNREADABLE: dict[str, tuple[Reply, object, object]] = {
    "an odd success": (page(200), OutcomeUnknownError, OutcomeUnknownError),
    "a hang-up": (hang_up(), OutcomeUnknownError, OutcomeUnknownError),
    "a 500": (error(500), OutcomeUnknownError, OutcomeUnknownError),
    "a refusal": (error(400), RejectedError, RejectedError),
    "a 404": (GONE, TransientError, TransientError),
    "a 404 of a proxy": (page(404), TransientError, TransientError),
}


@pytest.mark.parametrize("case", UNREADABLE)
def test_if_the_confirming_read_fails_only_a_definite_rejection_is_certain(
    server: RawServer, issuer: OpenRouterIssuer, case: str
) -> None:
    reply, disabled, deleted = UNREADABLE[case]
    tries = 3 if case in {"a hang-up", "a 500"} else 1
    server.will(*[reply] * tries, error(500))
    assert outcome(issuer.set_disabled, HASH, True) is disabled
    assert server.calls == [PATCH] * tries + [GET] * 3
    server.will(*[reply] * tries, error(500))
    assert outcome(issuer.delete, HASH) is deleted


def test_a_key_that_is_not_there_cannot_be_disabled(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(GONE)
    with pytest.raises(RejectedError) as caught:
        issuer.set_disabled(HASH, True)
    assert caught.value.status == 404
    assert server.calls == [PATCH, GET]


def test_an_html_404_does_not_prove_a_delete(server: RawServer, issuer: OpenRouterIssuer) -> None:
    server.will(page(404))
    assert outcome(issuer.delete, HASH) is TransientError
    server.will(hang_up(), hang_up(), hang_up(), page(404))
    assert outcome(issuer.delete, HASH) is OutcomeUnknownError


def test_a_rate_limit_is_raised_immediately_with_its_delay(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(error(429, headers={"retry-after": "30"}))
    for call, arguments in ((issuer.set_disabled, (HASH, True)), (issuer.delete, (HASH,))):
        server.requests.clear()
        with pytest.raises(TransientError) as caught:
            call(*arguments)
        assert (caught.value.retry_after, caught.value.pauses_writes) == (30.0, True)
        assert len(server.calls) == 1


def test_a_rejected_management_key_is_raised_without_retries(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(error(401))
    assert outcome(issuer.set_disabled, HASH, True) is UnauthorizedError
    assert outcome(issuer.delete, HASH) is UnauthorizedError
    assert server.calls == [PATCH, "GET /key", DELETE, "GET /key"]


def test_a_change_that_was_never_sent_is_transient_without_a_read(issuer_for: IssuerFor) -> None:
    with RawServer() as gone:
        url = gone.url
    issuer = issuer_for(url)
    assert outcome(issuer.set_disabled, HASH, True) is TransientError
    assert outcome(issuer.delete, HASH) is TransientError


def test_a_failure_to_reload_the_management_key_does_not_hide_an_unknown_outcome(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    fetched = iter([Secret("sk-or-mgmt-first")])
    issuer._management_key = lambda: next(fetched)
    server.will(page(200), error(503))
    assert outcome(issuer.set_disabled, HASH, True) is OutcomeUnknownError
    assert server.calls == [PATCH] + [GET] * 3


def test_retries_stop_when_the_timeout_expires(
    server: RawServer, issuer: OpenRouterIssuer, clock: ManualClock
) -> None:
    server.will(hang_up(), OFF)
    # The start times of the first and second attempts.
    clock.monotonic = partial(next, iter([0.0, 10.0]), 0.0)
    assert issuer.set_disabled(HASH, True).disabled is True
    assert server.calls == [PATCH, GET]


def test_a_change_that_times_out_is_followed_by_a_confirming_read(
    server: RawServer, short_timeout_issuer: OpenRouterIssuer, clock: ManualClock
) -> None:
    server.will(silence())
    # Neither call has time left for a retry.
    clock.monotonic = partial(next, iter([0.0, 6.0, 0.0, 6.0]), 0.0)
    assert outcome(short_timeout_issuer.delete, HASH) is OutcomeUnknownError
    assert server.wait_for_calls(2) == [DELETE, GET]


@pytest.mark.parametrize("text", ["", "ab", "AB" * 32, "../keys", "ab" * 32 + "\n", "é" * 64])
def test_an_invalid_hash_is_never_sent(
    server: RawServer, issuer: OpenRouterIssuer, text: str
) -> None:
    server.will(GONE)
    assert outcome(issuer.get, text) is RejectedError
    assert outcome(issuer.set_disabled, text, True) is RejectedError
    assert outcome(issuer.delete, text) is RejectedError
    assert server.calls == []
