"""Looking up a key by its hash, a key's own metadata (`whoami`), and the account's credits."""

import logging
from datetime import UTC, datetime
from typing import Any

import pytest

from rotator.adapters.openrouter import OpenRouterIssuer
from rotator.core.keys.attachments import AttachmentKind
from rotator.core.keys.model import IssuedKey, KeySelfInfo, SpendCounters
from rotator.errors import RejectedError, ServiceError, TransientError, UnauthorizedError
from rotator.secret import Secret
from tests.integration.adapters.openrouter.conftest import MANAGEMENT, IssuerFor
from tests.support.network.loopback import Reply, drip, hang_up, head, raw
from tests.support.openrouter.raw_server import (
    RawServer,
    error,
    page,
    send_response,
    truncated,
)
from tests.support.openrouter.responses import HASH, PLAINTEXT, key_json


def data(**other: Any) -> Reply:
    return send_response(200, {"data": key_json(**other)})


def get_existing_key(issuer: OpenRouterIssuer) -> IssuedKey:
    key = issuer.get(HASH)
    assert key is not None
    return key


def test_a_key_is_read_in_full(server: RawServer, issuer: OpenRouterIssuer) -> None:
    spent = {"usage_daily": 0, "usage_weekly": 2.5, "usage_monthly": 37.5, "byok_usage_daily": "x"}
    server.will(
        data(
            disabled=True,
            expires_at="2026-06-01T00:00:00Z",
            creator_user_id="user_1",
            external_user="e",
            **spent,
        )
    )
    assert issuer.get(HASH) == IssuedKey(
        label="sk-or-v1-0e6...c96",
        hash=HASH,
        name="a key",
        disabled=True,
        created_at=datetime(2026, 3, 1, 10, tzinfo=UTC),
        expires_at=datetime(2026, 6, 1, tzinfo=UTC),
        last_used_at=datetime(2026, 3, 4, 20, tzinfo=UTC),
        usage=39.0,
        credits=SpendCounters(total=37.5, daily=0.0, weekly=2.5, monthly=37.5),
        byok=SpendCounters(total=1.5),
        limit=50.0,
        limit_remaining=12.5,
        limit_reset="monthly",
        include_byok_in_limit=False,
        limits_known=True,
        workspace_id="0d4c4f4e-0000-4000-8000-000000000001",
        creator_user_id="user_1",
        external_user="e",
    )
    assert server.calls == [f"GET /keys/{HASH}"]


def test_an_unlimited_key_has_known_limits(server: RawServer, issuer: OpenRouterIssuer) -> None:
    server.will(data(limit=None, limit_remaining=None, limit_reset=None))
    assert get_existing_key(issuer).limits_known
    assert get_existing_key(issuer).limit is None


@pytest.mark.parametrize(
    "odd",
    [
        {"limit": "50"},
        {"limit": True},
        {"limit": -1},
        {"limit": 10**350},
        {"limit": 10**400},
        {"limit_remaining": None},
        {"limit_remaining": "x"},
        {"limit_reset": "hourly"},
        {"limit_reset": ["daily"]},
        {"include_byok_in_limit": None},
    ],
    ids=str,
)
def test_limits_of_an_unknown_shape_are_not_known(
    server: RawServer, issuer: OpenRouterIssuer, odd: dict[str, Any]
) -> None:
    server.will(data(**odd))
    assert not get_existing_key(issuer).limits_known


def test_a_limit_that_is_left_out_is_not_unlimited(
    server: RawServer, issuer: OpenRouterIssuer, caplog: pytest.LogCaptureFixture
) -> None:
    body = key_json()
    del body["limit"]
    server.will(send_response(200, {"data": body}))
    assert not get_existing_key(issuer).limits_known
    assert "OpenRouter's response lacks limit (logged only once)" in caplog.messages


def test_fields_of_an_unknown_shape_are_unknown(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(
        data(
            name=None,
            created_at=1,
            expires_at="soon",
            last_used_at={},
            usage="much",
            workspace_id=5,
            creator_user_id="",
        )
    )
    key = get_existing_key(issuer)
    assert (key.name, key.created_at, key.expires_at, key.last_used_at) == ("", None, None, None)
    assert (key.usage, key.workspace_id, key.creator_user_id) == (None, None, None)


@pytest.mark.parametrize(
    ("fields", "unused"),
    [
        ({"last_used_at": None, "usage": 0, "byok_usage": 0}, True),
        ({"last_used_at": None, "usage": 0, "byok_usage": 0.5}, False),
        ({"last_used_at": None, "usage": None, "byok_usage": None}, False),
        ({"usage": 0, "byok_usage": 0}, False),
    ],
    ids=["never", "spent once", "spending unknown", "used for free"],
)
def test_a_key_is_unused_only_if_the_response_says_so(
    server: RawServer, issuer: OpenRouterIssuer, fields: dict[str, Any], unused: bool
) -> None:
    server.will(data(**fields))
    assert get_existing_key(issuer).never_used is unused


def test_a_response_without_last_used_at_does_not_mark_a_key_as_unused(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    body = key_json(usage=0, byok_usage=0)
    del body["last_used_at"]
    server.will(send_response(200, {"data": body}))
    assert not get_existing_key(issuer).never_used


def test_a_time_without_a_zone_is_in_utc(server: RawServer, issuer: OpenRouterIssuer) -> None:
    server.will(data(last_used_at="2026-03-04T20:00:00", created_at="2026-03-04T20:00:00+02:00"))
    assert get_existing_key(issuer).last_used_at == datetime(2026, 3, 4, 20, tzinfo=UTC)
    assert get_existing_key(issuer).created_at == datetime(2026, 3, 4, 18, tzinfo=UTC)


def test_a_hash_in_capitals_is_the_same_hash(server: RawServer, issuer: OpenRouterIssuer) -> None:
    server.will(data(hash=HASH.upper()))
    assert get_existing_key(issuer).hash == HASH


def test_a_name_is_sanitized_and_truncated(server: RawServer, issuer: OpenRouterIssuer) -> None:
    server.will(data(name="rotator/\x1b[2J\u202eprod\n" + "x" * 1000))
    name = get_existing_key(issuer).name
    assert name.startswith("rotator/\ufffd[2J\ufffdprod\ufffdxxx")
    assert len(name) == 256


def test_a_name_that_looks_like_a_key_is_left_whole(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    marker = f"rotator/prod/{'a' * 16}/sk-or-v1-billing-production-key/{'b' * 16}"
    server.will(data(name=marker))
    assert get_existing_key(issuer).name == marker


def test_an_unexpected_field_is_logged_once_by_name_and_never_by_value(
    server: RawServer, issuer: OpenRouterIssuer, caplog: pytest.LogCaptureFixture
) -> None:
    server.will(data(limit="a secret value"))
    with caplog.at_level(logging.DEBUG, "rotator"):
        for _ in range(3):
            issuer.get(HASH)
    assert len([line for line in caplog.messages if " limit " in line]) == 1
    assert "a secret value" not in caplog.text


ABSENT = error(404, "Resource not found")


def test_a_404_from_the_api_means_that_the_key_does_not_exist(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(ABSENT)
    assert issuer.get(HASH) is None


NO_PROOF: dict[str, Reply] = {
    "html": page(404),
    "cut": truncated(404, {"error": {"code": 404, "message": "Resource not found"}}),
    "another code": send_response(404, {"error": {"code": 500, "message": "x"}}),
    "a code that is text": send_response(404, {"error": {"code": "404", "message": "x"}}),
    "no message": send_response(404, {"error": {"code": 404}}),
    "plain json": send_response(404, {"message": "no route"}),
    "nothing": send_response(404, b""),
}


@pytest.mark.parametrize("case", NO_PROOF)
def test_any_other_404_proves_nothing(
    server: RawServer, issuer: OpenRouterIssuer, case: str
) -> None:
    server.will(NO_PROOF[case])
    with pytest.raises(TransientError):
        issuer.get(HASH)


MAPPED: dict[str, tuple[Reply, type[ServiceError], int]] = {
    "401": (error(401), UnauthorizedError, 1),
    "401 of a proxy": (page(401), UnauthorizedError, 1),
    "400": (error(400), RejectedError, 1),
    "403": (error(403), RejectedError, 1),
    "408": (error(408), TransientError, 1),
    "429": (error(429), TransientError, 1),
    "500": (error(500), TransientError, 3),
    "502 of a proxy": (page(502), TransientError, 3),
    "503 with a short delay": (error(503, headers={"retry-after": "1"}), TransientError, 3),
    "503 with a long delay": (error(503, headers={"retry-after": "20"}), TransientError, 1),
    "redirect": (send_response(302, {}, {"location": "/login"}), TransientError, 1),
    "html instead": (page(200), TransientError, 1),
    "another key": (data(hash="ab" * 32), TransientError, 1),
    "no hash": (data(hash=None), TransientError, 1),
    "disabled or not is not said": (data(disabled=None), TransientError, 1),
    "cut": (truncated(200, {"data": key_json()}), TransientError, 3),
    "hang-up": (hang_up(), TransientError, 3),
    "not closed": (send_response(200, b'{"data":"' + b"x" * 500_000), TransientError, 1),
    "no HTTP": (raw(b"hello\r\n\r\n"), TransientError, 3),
}


@pytest.mark.parametrize("case", MAPPED)
def test_a_failed_lookup_raises_the_matching_error_and_is_retried_only_if_that_may_help(
    server: RawServer, issuer: OpenRouterIssuer, case: str
) -> None:
    reply, kind, tries = MAPPED[case]
    server.will(reply)
    with pytest.raises(ServiceError) as caught:
        issuer.get(HASH)
    assert type(caught.value) is kind
    assert server.calls.count(f"GET /keys/{HASH}") == tries


def test_a_quick_retry_that_succeeds_is_no_failure(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(hang_up(), error(500), data())
    assert get_existing_key(issuer).hash == HASH
    assert len(server.calls) == 3


def test_a_long_retry_delay_is_passed_to_the_caller(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(error(503, headers={"retry-after": "20"}))
    with pytest.raises(TransientError) as caught:
        issuer.get(HASH)
    assert (caught.value.retry_after, caught.value.pauses_writes) == (20.0, False)


def test_a_slowly_sent_response_does_not_outlast_the_timeout(
    server: RawServer, short_timeout_issuer: OpenRouterIssuer
) -> None:
    server.will(drip(head(200, {"content-length": "1000000"}), b" "))
    with pytest.raises(TransientError):
        short_timeout_issuer.get(HASH)


OWN = {"label": "sk-or-v1-0e6...c96", "is_management_key": False, "expires_at": None}


def own(**other: Any) -> Reply:
    return send_response(200, {"data": {**OWN, **other}})


def test_whoami_authenticates_with_the_key_that_it_looks_up(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(own(expires_at="2026-06-01T00:00:00Z"))
    caller = issuer.whoami(Secret(PLAINTEXT))
    assert caller is not None
    assert caller.is_management_key is False
    assert caller.expires_at == datetime(2026, 6, 1, tzinfo=UTC)
    assert server.calls == ["GET /key"]
    assert server.requests[0].headers["authorization"] == f"Bearer {PLAINTEXT}"


def test_whoami_management_authenticates_with_the_management_key(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(own(is_management_key=True, label="sk-or-mgmt-123...456"))
    assert issuer.whoami_management().is_management_key is True
    assert server.requests[0].headers["authorization"] == f"Bearer {MANAGEMENT}"


def test_whoami_infers_the_kind_of_key_from_the_call_if_the_response_omits_it(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(send_response(200, {"data": {}}))
    assert issuer.whoami(Secret(PLAINTEXT)) == KeySelfInfo(is_management_key=False)
    assert issuer.whoami_management() == KeySelfInfo(is_management_key=True)
    server.will(send_response(200, {"data": {"is_provisioning_key": True}}))
    assert issuer.whoami(Secret(PLAINTEXT)) == KeySelfInfo(is_management_key=True)


def test_whoami_returns_none_for_a_rejected_key(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(error(401, "User not found."))
    assert issuer.whoami(Secret(PLAINTEXT)) is None
    with pytest.raises(UnauthorizedError):
        issuer.whoami_management()


def test_a_401_from_a_proxy_does_not_mark_a_key_as_rejected(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    for reply in (page(401), truncated(401, {"error": {"code": 401, "message": "x"}})):
        server.will(reply)
        with pytest.raises(TransientError):
            issuer.whoami(Secret(PLAINTEXT))


def test_a_403_for_the_management_key_lookup_means_that_it_is_unauthorized(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(error(403, "IP address is not allowed"))
    with pytest.raises(UnauthorizedError) as caught:
        issuer.whoami_management()
    assert caught.value.status == 403
    with pytest.raises(RejectedError) as refused:
        issuer.whoami(Secret(PLAINTEXT))
    assert "management key" not in str(refused.value)
    server.will(page(403))
    with pytest.raises(TransientError):
        issuer.whoami_management()


@pytest.mark.parametrize("kind", [AttachmentKind.PROVIDER_KEY, AttachmentKind.LOG_DESTINATION])
def test_a_row_without_its_key_list_is_malformed_and_not_open_to_all_keys(
    server: RawServer, issuer: OpenRouterIssuer, kind: AttachmentKind
) -> None:
    server.will(send_response(200, {"data": [{"id": "one"}], "total_count": 1}))
    with pytest.raises(TransientError, match="not in the documented format"):
        issuer.attached(kind, None, 5.0)


@pytest.mark.parametrize("value", ["", " ", "two\nlines", "é", "a b", "\x00", "\ud800"])
def test_whoami_returns_none_for_a_value_that_is_invalid_in_a_header(
    server: RawServer, issuer: OpenRouterIssuer, value: str
) -> None:
    server.will(own())
    assert issuer.whoami(Secret(value)) is None
    assert server.calls == []


def test_a_management_key_that_is_invalid_in_a_header_is_rejected_before_sending(
    server: RawServer, issuer: OpenRouterIssuer
) -> None:
    server.will(data())
    issuer._management_key = lambda: Secret("sk-or-mgmt-x\n")
    with pytest.raises(UnauthorizedError):
        issuer.get(HASH)
    assert server.calls == []


def test_a_call_after_close_raises_a_transient_error(
    server: RawServer, issuer_for: IssuerFor
) -> None:
    server.will(data())
    issuer = issuer_for(server.url)
    issuer.get(HASH)
    issuer.close()
    with pytest.raises(TransientError):
        issuer.get(HASH)
    assert len(server.calls) == 1


def test_usage_that_overflows_is_unknown(server: RawServer, issuer: OpenRouterIssuer) -> None:
    server.will(data(usage=1.7e308, byok_usage=1.7e308))
    assert get_existing_key(issuer).usage is None


@pytest.mark.parametrize(
    "instant",
    ["9999-12-31T23:59:59Z", "0001-01-01T00:00:00Z", "0001-01-01T00:00:00+23:59", "1969-12-31"],
)
def test_a_timestamp_outside_the_supported_range_is_unknown(
    server: RawServer, issuer: OpenRouterIssuer, instant: str
) -> None:
    server.will(data(created_at=instant, expires_at=instant, last_used_at=instant))
    key = get_existing_key(issuer)
    assert (key.created_at, key.expires_at, key.last_used_at) == (None, None, None)


GRANT = {"grant_credits": 50, "grant_usage": 20}


@pytest.mark.parametrize(
    ("credit_fields", "left"),
    [
        ({"total_credits": 100, "total_usage": 40.5}, 59.5),
        ({"total_credits": 10, "total_usage": 12}, -2.0),
        ({"total_credits": 0, "total_usage": 12}, None),
        ({"total_credits": 0, "total_usage": 0, "grant_credits": None}, None),
        ({"total_credits": 100, "total_usage": 40, **GRANT}, 90),
        ({"total_credits": 10, "total_usage": 50, **GRANT}, 30),
        ({"total_credits": 0, "total_usage": 0.2, **GRANT}, 30),
        ({"total_credits": 0, "total_usage": 12, **GRANT}, None),
        ({"total_credits": 10, "total_usage": 4, "grant_credits": 5, "grant_usage": 7}, 6),
    ],
    ids=[
        "some",
        "overdrawn",
        "pays later",
        "new",
        "and a grant",
        "overdrawn with a grant",
        "only a grant",
        "pays later beside a grant",
        "grant is overbooked",
    ],
)
def test_remaining_credit_is_the_rest_of_the_purchases_and_the_grants(
    server: RawServer, issuer: OpenRouterIssuer, credit_fields: dict[str, float], left: float | None
) -> None:
    server.will(send_response(200, {"data": credit_fields}))
    balance = issuer.credit_totals().to_balance(datetime(2027, 1, 1, tzinfo=UTC))
    assert (balance and balance.remaining) == left


@pytest.mark.parametrize(
    "odd", [{"total_credits": 1}, {"total_credits": "1", "total_usage": 0}, []]
)
def test_a_credit_of_an_unknown_shape_is_an_error(
    server: RawServer, issuer: OpenRouterIssuer, odd: Any
) -> None:
    server.will(send_response(200, {"data": odd}))
    with pytest.raises(ServiceError, match="get credits"):
        issuer.credit_totals()
