"""Paginated listings of keys and workspaces, which are either complete or fail."""

from typing import Any

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rotator.adapters.openrouter import OpenRouterIssuer, listing
from rotator.core.keys.model import IssuedKey, Workspace
from rotator.errors import RejectedError, ServiceError, TransientError, UnauthorizedError
from tests.integration.adapters.openrouter.conftest import IssuerFor
from tests.support.clock import ManualClock
from tests.support.network.loopback import Reply
from tests.support.openrouter.changing_account import Account, hash_of
from tests.support.openrouter.raw_server import (
    RawServer,
    error,
    page,
    send_response,
    truncated,
)
from tests.support.openrouter.responses import key_json, mock_response

BASE = "https://openrouter.invalid/api/v1"


def listed(issuer_for: IssuerFor, account: Account, workspace: str | None = None) -> set[str]:
    issuer = issuer_for(BASE, transport=httpx.MockTransport(account.handle))
    keys = issuer.list_keys(workspace)
    hashes = {key.hash for key in keys}
    assert len(hashes) == len(keys), "each key once"
    return hashes


@pytest.mark.parametrize("count", [0, 1, 99, 100, 101, 198, 199, 200, 250, 1000])
def test_every_key_is_listed_whatever_their_number(issuer_for: IssuerFor, count: int) -> None:
    account = Account({"": list(range(count))})
    assert listed(issuer_for, account) == {hash_of(number) for number in range(count)}


def test_pages_overlap_by_one_entry(issuer_for: IssuerFor) -> None:
    account = Account({"": list(range(250))})
    listed(issuer_for, account)
    assert account.offsets() == [0, 99, 198]


def test_disabled_and_expired_keys_are_requested(issuer_for: IssuerFor) -> None:
    account = Account({"": [1]})
    listed(issuer_for, account)
    assert account.queries == [
        {"include_disabled": "true", "include_expired": "true", "offset": "0"}
    ]


def test_every_page_request_names_the_workspace(issuer_for: IssuerFor) -> None:
    account = Account({"": [1000], "a": list(range(250))})
    assert listed(issuer_for, account, "a") == set(map(hash_of, range(250)))
    assert [query.get("workspace_id") for query in account.queries] == ["a", "a", "a"]


def test_keys_created_during_a_listing_do_not_hide_other_keys(issuer_for: IssuerFor) -> None:
    keys = list(range(350))
    account = Account({"": keys}, after_page=lambda call: keys.insert(0, 10_000 + call))
    assert listed(issuer_for, account) >= {hash_of(number) for number in range(350)}
    assert account.offsets() == [0, 99, 198, 297]


def test_after_a_deletion_the_listing_resumes_half_a_page_earlier(issuer_for: IssuerFor) -> None:
    keys = list(range(350))
    account = Account({"": keys}, after_page=lambda call: keys.remove(5) if call == 2 else None)
    assert listed(issuer_for, account) >= set(map(hash_of, keys))
    assert account.offsets() == [0, 99, 198, 148, 247, 346]


def test_deletions_that_empty_the_second_page_do_not_hide_other_keys(issuer_for: IssuerFor) -> None:
    keys = list(range(101))

    def after_page(call: int) -> None:
        if call == 1:
            del keys[:3]

    account = Account({"": keys}, after_page=after_page)
    assert listed(issuer_for, account) >= set(map(hash_of, keys))
    assert account.offsets() == [0, 99, 49]


@pytest.mark.slow
def test_a_large_account_is_listed_although_keys_come_and_go_all_the_time(
    issuer_for: IssuerFor,
) -> None:
    keys = list(range(3000))

    def after_page(call: int) -> None:
        keys.insert(0, 10_000 + call)
        del keys[50:52]

    account = Account({"": keys}, after_page=after_page)
    assert listed(issuer_for, account) >= set(map(hash_of, keys[100:]))


def test_a_listing_fails_if_the_server_ignores_the_offset(issuer_for: IssuerFor) -> None:
    data = [key_json(hash_of(number)) for number in range(100)]
    transport = httpx.MockTransport(lambda _: mock_response(200, {"data": data}))
    with pytest.raises(TransientError, match="repeat"):
        issuer_for(BASE, transport=transport).list_keys(None)


@pytest.mark.slow
def test_a_listing_fails_after_too_many_pages() -> None:
    offsets = []

    def page_at(offset: int) -> tuple[IssuedKey, ...]:
        offsets.append(offset)
        return tuple(
            IssuedKey(hash=str(number), name="", disabled=False)
            for number in range(offset, offset + 100)
        )

    collected = listing.collect_key_pages(page_at)
    assert isinstance(collected, str)
    assert "does not end" in collected
    assert len(offsets) == listing.MAX_PAGES


def test_a_listing_resumes_after_a_429_with_exponential_backoff(
    issuer_for: IssuerFor, clock: ManualClock
) -> None:
    account, refusals = Account({"": list(range(350))}), [3, 4, 5, 7]

    def handle(request: httpx.Request) -> httpx.Response:
        if len(account.queries) + 1 in refusals:
            account.queries.append(dict(request.url.params))
            return mock_response(429, {"error": {"code": 429, "message": "Rate limit exceeded"}})
        return account.handle(request)

    keys = issuer_for(BASE, transport=httpx.MockTransport(handle)).list_keys(None)
    assert len(keys) == 350
    assert account.offsets() == [0, 99, 198, 198, 198, 198, 297, 297]
    assert clock.sleeps == [1.0, 2.0, 4.0, 1.0]


@pytest.mark.parametrize("after", [{}, {"retry-after": "600"}])
def test_a_listing_fails_if_rate_limiting_would_delay_it_too_long(
    issuer_for: IssuerFor, clock: ManualClock, after: dict[str, str]
) -> None:
    account = Account({"": list(range(350))})

    def handle(request: httpx.Request) -> httpx.Response:
        if request.url.params["offset"] == "0":
            return account.handle(request)
        return mock_response(429, {"error": {"code": 429, "message": "Rate limit exceeded"}}, after)

    with pytest.raises(TransientError, match="HTTP 429"):
        issuer_for(BASE, transport=httpx.MockTransport(handle)).list_keys(None)
    assert sum(clock.sleeps) == (0 if after else 63)


def test_larger_pages_than_documented_lose_nothing(issuer_for: IssuerFor) -> None:
    account = Account({"": list(range(700))}, size=300)
    assert listed(issuer_for, account) == {hash_of(number) for number in range(700)}


GOOD = {"data": [key_json()]}
NO_LISTING: dict[str, tuple[Reply, type[ServiceError]]] = {
    "an entry without a hash": (
        send_response(200, {"data": [key_json(), {"name": "x"}]}),
        TransientError,
    ),
    "an entry with a bad hash": (
        send_response(200, {"data": [key_json(hash="zz" * 32)]}),
        TransientError,
    ),
    "an entry that is null": (send_response(200, {"data": [None]}), TransientError),
    "no list": (send_response(200, {"data": {}}), TransientError),
    "no data": (send_response(200, {}), TransientError),
    "html": (page(200), TransientError),
    "cut": (truncated(200, GOOD), TransientError),
    "500": (error(500), TransientError),
    "429": (error(429), TransientError),
    "404 of a proxy": (page(404), TransientError),
    "404": (error(404, "Workspace not found"), RejectedError),
    "400": (error(400), RejectedError),
    "403": (error(403), RejectedError),
    "401": (error(401), UnauthorizedError),
}


@pytest.mark.parametrize("case", NO_LISTING)
def test_a_malformed_or_failed_listing_raises_an_error(
    server: RawServer, issuer: OpenRouterIssuer, case: str
) -> None:
    reply, kind = NO_LISTING[case]
    server.will(reply)
    with pytest.raises(ServiceError) as caught:
        issuer.list_keys(None)
    assert type(caught.value) is kind


@pytest.mark.parametrize("reply", [error(404, "Workspace not found"), send_response(200, {})])
def test_a_listing_that_fails_names_its_workspace(
    server: RawServer, issuer: OpenRouterIssuer, reply: Reply
) -> None:
    server.will(reply)
    with pytest.raises(ServiceError, match=r"list keys of workspace w \(GET /keys\): HTTP"):
        issuer.list_keys("w")


def workspace(number: int) -> dict[str, Any]:
    return {"id": f"w-{number}", "name": f"Workspace {number}", "slug": f"w{number}"}


@pytest.mark.parametrize("count", [0, 1, 99, 100, 101, 250])
@pytest.mark.parametrize("size", [100, 50])
def test_every_workspace_is_listed_whatever_their_number(
    issuer_for: IssuerFor, count: int, size: int
) -> None:
    def handle(request: httpx.Request) -> httpx.Response:
        offset = int(request.url.params["offset"])
        assert offset < count or count in (0, 100), "the total shows that this page is empty"
        numbers = range(count)[offset : offset + size]
        data = [workspace(number) for number in numbers]
        return mock_response(200, {"data": data, "total_count": count})

    issuer = issuer_for(BASE, transport=httpx.MockTransport(handle))
    named = {f"w-{number}": Workspace(f"Workspace {number}") for number in range(count)}
    assert issuer.list_workspaces() == named


def test_a_total_that_counts_only_its_page_hides_no_workspace(issuer_for: IssuerFor) -> None:
    def handle(request: httpx.Request) -> httpx.Response:
        data = [workspace(number) for number in range(int(request.url.params["offset"]), 101)][:100]
        return mock_response(200, {"data": data, "total_count": len(data)})

    assert len(issuer_for(BASE, transport=httpx.MockTransport(handle)).list_workspaces()) == 101


def test_a_workspace_listing_fails_after_too_many_pages(
    issuer_for: IssuerFor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "MAX_PAGES", 3)

    def handle(request: httpx.Request) -> httpx.Response:
        return mock_response(200, {"data": [workspace(int(request.url.params["offset"]))]})

    with pytest.raises(TransientError, match="exceeds 3 pages"):
        issuer_for(BASE, transport=httpx.MockTransport(handle)).list_workspaces()


NO_WORKSPACES: dict[str, tuple[Reply, type[ServiceError]]] = {
    "one without an id": (send_response(200, {"data": [{"name": "x"}]}), TransientError),
    "one that is null": (send_response(200, {"data": [None]}), TransientError),
    "no list": (send_response(200, {"data": {}}), TransientError),
    "html": (page(200), TransientError),
    "404 of a proxy": (page(404), TransientError),
    "403": (error(403), RejectedError),
    "401": (error(401), UnauthorizedError),
}


@pytest.mark.parametrize("case", NO_WORKSPACES)
def test_a_malformed_or_failed_workspace_listing_raises_an_error(
    server: RawServer, issuer: OpenRouterIssuer, case: str
) -> None:
    reply, kind = NO_WORKSPACES[case]
    server.will(reply)
    with pytest.raises(
        ServiceError, match=r"list workspaces \(GET /workspaces\): .*HTTP"
    ) as caught:
        issuer.list_workspaces()
    assert type(caught.value) is kind


@pytest.mark.slow
@given(data=st.data())
def test_no_key_that_was_there_throughout_is_missed(data: Any) -> None:
    """If keys change between pages, a listing either fails or has every key that remained."""
    keys = list(range(data.draw(st.integers(0, 12), label="keys")))
    stayed, next_key = set(keys), 1000
    size = 4

    def page_at(offset: int) -> tuple[IssuedKey, ...]:
        nonlocal next_key
        page = keys[offset : offset + size]
        for _ in range(data.draw(st.integers(0, 2), label="made")):
            keys.insert(0, next_key)
            next_key += 1
        for victim in (
            data.draw(st.lists(st.sampled_from(keys), max_size=2), label="deleted") if keys else []
        ):
            if victim in keys:
                keys.remove(victim)
                stayed.discard(victim)
        return tuple(IssuedKey(hash=str(number), name="", disabled=False) for number in page)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(listing, "PAGE_SIZE", size)
        collected = listing.collect_key_pages(page_at)
    if not isinstance(collected, str):
        assert {str(number) for number in stayed} <= set(collected)
