"""The account behind the simulated OpenRouter API, without HTTP."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from rotator.sandbox.openrouter import ApiError, Budget
from tests.sandbox.caller import Caller, error_status
from tests.support.clock import ManualClock


def test_the_plaintext_is_in_no_later_response_and_nowhere_in_the_account(caller: Caller) -> None:
    authorization, key = caller.create()
    secret = authorization.removeprefix("Bearer sk-or-v1-")
    assert secret not in repr(vars(caller.account)) + repr(caller.account.all_keys())
    assert secret not in repr([caller.get(key), caller.update(key, name="b")])


def test_disabled_and_expired_keys_are_listed_only_on_request(
    caller: Caller, clock: ManualClock
) -> None:
    caller.create(name="plain")
    caller.update(caller.create(name="disabled")[1], disabled=True)
    caller.create(name="expired", expires_at="2026-03-04T12:00:10Z")
    clock.advance(seconds=10)
    assert caller.names() == ["plain"]
    assert caller.names(include_disabled=True) == ["disabled", "plain"]
    assert caller.names(include_expired=True) == ["expired", "plain"]


def test_a_listing_shows_one_workspace_and_no_management_key(caller: Caller) -> None:
    other = caller.account.add_workspace("Production", "production")
    caller.create(name="in default")
    key = caller.create(name="in production", workspace_id=other)[1]
    assert caller.names() == ["in default"]
    assert caller.names(workspace_id=other) == ["in production"]
    assert caller.get(key)["workspace_id"] == other
    nowhere = "0df9e665-d932-5740-b2c7-b52af166bc11"
    assert error_status(lambda: caller.names(workspace_id=nowhere)) == 404


def test_only_a_working_management_key_may_manage(caller: Caller, clock: ManualClock) -> None:
    soon = clock() + timedelta(hours=1)
    short = f"Bearer {caller.account.add_management_key(expires_at=soon)}"
    assert caller.account.list_keys(short, {}) == {"data": []}
    clock.advance(hours=1)
    for authorization in (None, short, caller.create()[0]):
        assert error_status(lambda a=authorization: caller.account.list_keys(a, {})) == 401  # type: ignore[misc]


def test_a_personal_account_shows_its_owner_as_the_creator_and_accepts_none(caller: Caller) -> None:
    authorization, key = caller.create()
    assert caller.account.current_key(authorization)["data"]["organization_id"] is None
    assert key["creator_user_id"]
    assert error_status(lambda: caller.create(creator_user_id=key["creator_user_id"])) == 400


def test_an_exceeded_limit_shows_nothing_left_and_blocks_only_paid_models(caller: Caller) -> None:
    authorization, key = caller.create(limit=1)
    caller.account.spend(key["hash"], 3)
    assert caller.get(key)["limit_remaining"] == 0
    assert error_status(lambda: caller.complete(authorization)) == 403
    assert caller.account.complete(authorization, {"model": "a:free"})["choices"]


def test_a_disabled_expired_or_deleted_key_is_rejected(caller: Caller, clock: ManualClock) -> None:
    disabled, key = caller.create()
    caller.update(key, disabled=True)
    deleted, gone = caller.create()
    caller.account.delete_key(caller.management, gone["hash"])
    expired, _ = caller.create(expires_at="2026-03-04T12:00:01.5Z")
    caller.complete(expired)
    clock.advance(seconds=2)
    for authorization in (disabled, deleted, expired):
        assert error_status(lambda a=authorization: caller.complete(a)) == 401  # type: ignore[misc]
    caller.update(key, disabled=False)
    caller.complete(disabled)
    assert error_status(lambda: caller.update(gone, disabled=False)) == 404


def test_usage_is_counted_by_utc_day_monday_week_and_month(
    caller: Caller, clock: ManualClock
) -> None:
    _, key = caller.create()
    spent = []
    for moment in (
        datetime(2026, 3, 1, 23, 59, tzinfo=UTC),  # Sunday, the last minute of a week
        datetime(2026, 3, 2, 0, 0, tzinfo=UTC),  # Monday
        datetime(2026, 3, 8, 23, 59, tzinfo=UTC),  # Sunday of the same week
        datetime(2026, 4, 1, 0, 0, tzinfo=UTC),  # Wednesday, a new month
    ):
        clock.time = moment
        caller.account.spend(key["hash"], 1.0, byok=0.5)
        shown = caller.get(key)
        assert shown["byok_usage_weekly"] == shown["usage_weekly"] / 2
        names = ("usage_daily", "usage_weekly", "usage_monthly", "usage")
        spent.append(tuple(shown[name] for name in names))
    assert spent == [(1, 1, 1, 1), (1, 1, 2, 2), (1, 2, 3, 3), (1, 1, 1, 4)]


@pytest.mark.parametrize(
    ("reset", "remaining"), [("daily", 10), ("weekly", 10), ("monthly", 7), (None, 7)]
)
def test_the_remaining_limit_is_computed_for_the_limit_s_reset_period(
    caller: Caller, clock: ManualClock, reset: str | None, remaining: float
) -> None:
    clock.time = datetime(2026, 3, 7, tzinfo=UTC)  # Saturday
    _, key = caller.create(limit=10, limit_reset=reset)
    caller.account.spend(key["hash"], 3.0, byok=1.0)
    assert caller.get(key)["limit_remaining"] == 7
    assert caller.update(key, include_byok_in_limit=True)["limit_remaining"] == 6
    caller.update(key, include_byok_in_limit=False)
    clock.advance(days=3)  # Tuesday
    assert caller.get(key)["limit_remaining"] == remaining


def test_an_exhausted_limit_is_a_403_until_it_is_raised_or_resets(
    caller: Caller, clock: ManualClock
) -> None:
    authorization, key = caller.create(limit=1, limit_reset="daily")
    caller.account.spend(key["hash"], 1.0)
    assert error_status(lambda: caller.complete(authorization)) == 403
    caller.update(key, limit=2)
    caller.complete(authorization)
    caller.update(key, limit=1)
    clock.advance(days=1)
    caller.complete(authorization)
    assert error_status(lambda: caller.complete(caller.create(limit=0)[0])) == 403


def test_exhausted_credits_are_a_402(caller: Caller) -> None:
    authorization, _ = caller.create()
    caller.account.total_credits = caller.account.completion_cost
    caller.complete(authorization)
    assert error_status(lambda: caller.complete(authorization)) == 402


def test_only_use_moves_last_used_at(caller: Caller, clock: ManualClock) -> None:
    authorization, key = caller.create()
    caller.account.current_key(authorization)
    assert caller.get(key)["last_used_at"] is None
    clock.advance(minutes=5)
    caller.complete(authorization)
    clock.advance(minutes=5)
    shown = caller.update(key, name="renamed")
    assert shown["last_used_at"] == "2026-03-04T12:05:00.000000+00:00"
    assert shown["updated_at"] == "2026-03-04T12:10:00.000000+00:00"


@pytest.mark.parametrize(
    "fields",
    [
        {"name": ""},
        {"name": "n" * 257},
        {"limit": -1},
        {"limit": 1_000_000},
        {"external": {"user": ""}},
        {"limit": "10"},
        {"limit": True},
        {"limit_reset": "yearly"},
        {"workspace_id": "x"},
        {"expires_at": "2027-12-31T23:59Z"},
        {"expires_at": "2027-12-31T23:59:59+00:00"},
        {"expires_at": "2026-03-04T12:00:00Z"},
    ],
)
def test_a_create_with_an_invalid_field_creates_nothing(
    caller: Caller, fields: dict[str, Any]
) -> None:
    assert error_status(lambda: caller.create(**fields)) == 400
    assert caller.names(include_disabled=True) == []


def test_a_patch_changes_only_the_named_fields_and_nothing_if_it_is_rejected(
    caller: Caller,
) -> None:
    _, key = caller.create(limit=5, limit_reset="weekly")
    assert error_status(lambda: caller.update(key, unknown=True)) == 400
    assert error_status(lambda: caller.update(key, disabled=True, limit="much")) == 400
    assert error_status(lambda: caller.update(key, disabled=None)) == 400
    assert error_status(lambda: caller.update(key, limit=1_000_000)) == 400
    assert error_status(lambda: caller.update(key, name="n" * 257)) == 400
    assert caller.get(key) == key
    assert caller.update(key, disabled=True)["limit"] == 5
    assert caller.update(key, limit=None)["limit"] is None


def test_the_first_exhausted_budget_rejects_calls_and_get_key_names_it(
    caller: Caller, clock: ManualClock
) -> None:
    account, (authorization, key) = caller.account, caller.create(limit=9, limit_reset="weekly")
    sibling = caller.create()[1]
    assert account.default_workspace is not None
    account.budgets = [
        Budget("workspace", account.default_workspace, 5, "monthly", include_byok=True),
        Budget("api_key", key["hash"], 8),
        Budget("api_key", sibling["hash"], 0),
    ]
    account.spend(key["hash"], 1)
    account.spend(sibling["hash"], 1, byok=2)

    def budgets() -> tuple[list[tuple[str, float]], str]:
        own = account.current_key(authorization)["data"]
        left = [(budget["scope"], budget["remaining_usd"]) for budget in own["budgets"]]
        return left, own["effective_budget"]["scope"]

    assert budgets() == ([("api_key", 7), ("workspace", 1), ("key_limit", 8)], "workspace")
    caller.complete(authorization)
    account.spend(sibling["hash"], 3)
    with pytest.raises(ApiError, match="monthly limit") as caught:
        caller.complete(authorization)
    assert caught.value.status == 403
    assert caught.value.metadata is not None
    assert caught.value.metadata["limit_source"] == "openrouter_workspace_budget"
    assert caught.value.metadata["resets_at"] == "2026-04-01T00:00:00.000Z"
    account.spend(key["hash"], 7)
    assert budgets()[1] == "api_key"  # both are exhausted; a guardrail's budget is checked first
    assert caller.get(key)["limit_remaining"] > 0
    clock.advance(days=30)
    account.budgets.pop(1)
    caller.complete(authorization)


def test_an_account_can_enforce_a_maximum_key_lifetime(caller: Caller, clock: ManualClock) -> None:
    endless, key = caller.create()
    late = caller.create(expires_at="2026-03-06T12:00:01Z")[0]
    soon = caller.create(expires_at="2026-03-06T12:00:00Z")[0]
    caller.account.max_lifetime = timedelta(days=2)
    for refused in (endless, late):
        assert error_status(lambda a=refused: caller.account.current_key(a)) == 403  # type: ignore[misc]
    assert not caller.account.works(key["hash"])
    caller.complete(soon)
    clock.advance(seconds=1)
    caller.complete(late)


def test_without_a_default_workspace_every_call_must_name_one(caller: Caller) -> None:
    other = caller.account.add_workspace("Production", "production")
    assert caller.account.default_workspace is not None
    caller.account.delete_workspace(caller.account.default_workspace)
    assert error_status(caller.create) == error_status(caller.names) == 400
    caller.create(name="here", workspace_id=other)
    assert caller.names(workspace_id=other) == ["here"]
    listed = caller.account.list_workspaces(caller.management, {})
    assert [row["id"] for row in listed["data"]] == [other]


def test_the_external_user_is_set_at_creation_and_cannot_be_changed(caller: Caller) -> None:
    _, key = caller.create(external={"user": "u1", "api_key": "k" * 32})
    assert error_status(lambda: caller.update(key, external={"user": "u2"})) == 400
    assert caller.get(key)["external_user"] == "u1"


def test_a_free_model_costs_nothing_and_counts_as_a_use(caller: Caller) -> None:
    authorization, key = caller.create(limit=0.01)
    caller.account.complete(authorization, {"model": "sandbox/echo:free"})
    assert caller.get(key)["usage"] == 0
    assert caller.get(key)["last_used_at"] is not None


def test_delayed_spending_adds_usage_without_changing_last_used_at(caller: Caller) -> None:
    _, key = caller.create()
    caller.account.add_delayed_spending(key["hash"], 2)
    assert (caller.get(key)["usage"], caller.get(key)["last_used_at"]) == (2, None)


@pytest.mark.organization
def test_a_member_budget_counts_all_keys_of_that_member(caller: Caller) -> None:
    caller.account.budgets.append(Budget("member", "user_1", 5))
    _, spender = caller.create(creator_user_id="user_1")
    sibling, _ = caller.create(creator_user_id="user_1")
    unrelated, _ = caller.create(creator_user_id="user_2")
    caller.account.spend(spender["hash"], 5)
    assert error_status(lambda: caller.complete(sibling)) == 403
    caller.complete(unrelated)
