"""Each switch of `Deviations` makes one assumption about OpenRouter false."""

from collections.abc import Callable
from functools import partial
from typing import Any

import httpx
import pytest

from rotator.sandbox.openrouter import ApiError, Deviations, key_hash
from rotator.sandbox.server import Sandbox
from rotator.structs import fields
from tests.sandbox.caller import Caller, error_status, message, send
from tests.support.clock import ManualClock
from tests.support.scenarios.access import custom

Probe = Callable[[Caller, ManualClock], Any]
"""Observes one behavior of a new account."""


def status(call: Callable[..., object], *arguments: Any, **keywords: Any) -> int:
    try:
        call(*arguments, **keywords)
    except ApiError as error:
        return error.status
    return 200


def created_key_probe(field: str, **sent: Any) -> Probe:
    """Return a probe that creates a key with the given settings and reads one of its fields."""
    return lambda caller, _: caller.get(caller.create(**sent)[1]).get(field, "missing")


def creation_status(**sent: Any) -> Probe:
    return lambda caller, _: status(caller.create, **sent)


def patched_limit(**sent: Any) -> Probe:
    return lambda caller, _: caller.update(caller.create(limit=5)[1], **sent)["limit"]


def before_and_after_a_minute(clock: ManualClock, observe: Callable[[], Any]) -> list[Any]:
    before = observe()
    clock.advance(minutes=1)
    return [before, observe()]


def use_is_shown(model: str) -> Probe:
    def probe(caller: Caller, clock: ManualClock) -> list[bool]:
        authorization, key = caller.create()
        caller.account.complete(authorization, {"model": model})
        return before_and_after_a_minute(clock, lambda: bool(caller.get(key)["last_used_at"]))

    return probe


def lookup_is_a_use(caller: Caller, _: ManualClock) -> bool:
    authorization, key = caller.create()
    caller.account.current_key(authorization)
    return caller.get(key)["last_used_at"] is not None


def call_with_zero_limit(caller: Caller, _: ManualClock) -> int:
    return status(caller.complete, caller.create(limit=0)[0])


def ordinary_lookup(caller: Caller, _: ManualClock) -> int:
    return status(caller.account.current_key, caller.create()[0])


def management_lookup(caller: Caller, _: ManualClock) -> int:
    return status(caller.account.current_key, caller.management)


def calls_after(*disabled: bool) -> Probe:
    def probe(caller: Caller, clock: ManualClock) -> list[int]:
        authorization, key = caller.create()
        for value in disabled:
            response = caller.account.update_key(
                caller.management, key["hash"], {"disabled": value}
            )
            assert not response.get("propagation_seconds")
        return before_and_after_a_minute(clock, lambda: status(caller.complete, authorization))

    return probe


def call_and_lookups_of_deleted_key(caller: Caller, clock: ManualClock) -> list[int]:
    authorization, key = caller.create()
    caller.account.set_deleted(key["hash"])
    lookup = partial(status, caller.account.current_key, authorization)
    return [status(caller.complete, authorization), *before_and_after_a_minute(clock, lookup)]


def credits_and_call(caller: Caller, _: ManualClock) -> tuple[float, int]:
    bought = caller.account.credits(caller.management)["data"]["total_credits"]
    caller.account.total_credits = 0
    return bought, status(caller.complete, caller.create()[0])


def activity_of_deleted_key(caller: Caller, _: ManualClock) -> int:
    hash_ = caller.create()[1]["hash"]
    caller.account.set_deleted(hash_)
    return status(caller.account.activity, caller.management, {"api_key_hash": hash_})


def new_key_is_read_listed_and_assigned(caller: Caller, clock: ManualClock) -> list[Any]:
    (_, key), guardrail = caller.create(), caller.account.add_guardrail()

    def observe() -> tuple[int, int, int]:
        response = caller.account.assign(
            caller.management, guardrail, {"key_hashes": [key["hash"]]}
        )
        return status(caller.get, key), len(caller.names()), response["assigned_count"]

    return before_and_after_a_minute(clock, observe)


def listed_account_wide_byok(caller: Caller, _: ManualClock) -> int:
    caller.account.add_list("/byok", workspace_id=None)
    return len(caller.account.list_lists("/byok", caller.management, {})["data"])


def read_of_another_workspace(caller: Caller, _: ManualClock) -> int:
    key = caller.create()[1]
    caller.account.only_workspace = caller.account.add_workspace("Other", "other")
    return error_status(lambda: caller.get(key))


def hash_is_sha256(caller: Caller, _: ManualClock) -> bool:
    authorization, key = caller.create()
    caller.complete(authorization)
    return bool(caller.get(key)["hash"] == key_hash(authorization.removeprefix("Bearer ")))


def two_listings(caller: Caller, _: ManualClock) -> list[str]:
    for name in "abc":
        caller.create(name=name)
    return ["".join(caller.names()), "".join(caller.names())]


def account_type_is_shown(caller: Caller, _: ManualClock) -> bool:
    return "organization_id" in caller.account.current_key(caller.management)["data"]


def propagation_is_announced(caller: Caller, _: ManualClock) -> bool:
    response = caller.account.delete_key(caller.management, caller.create()[1]["hash"])
    return "propagation_seconds" in response


def policy_listing(caller: Caller, _: ManualClock) -> int:
    query = {"workspace_id": caller.account.default_workspace}
    return status(caller.account.list_policies, "budget", caller.management, query)


def daily_usage_at_midnight(caller: Caller, clock: ManualClock) -> list[float]:
    key = caller.create()[1]
    caller.account.spend(key["hash"], 3)
    clock.advance(hours=12)
    return before_and_after_a_minute(clock, lambda: caller.get(key)["usage_daily"])


def usage_after_spending(caller: Caller, clock: ManualClock) -> list[float]:
    key = caller.create()[1]
    caller.account.spend(key["hash"], 3)
    return before_and_after_a_minute(clock, lambda: caller.get(key)["usage"])


def calls_after_raising_and_lowering(caller: Caller, clock: ManualClock) -> list[int]:
    authorization, key = caller.create(limit=0)
    call = partial(status, caller.account.complete, authorization, {})
    assert caller.update(key, limit=5)["limit"] == 5
    after_raising = before_and_after_a_minute(clock, call)
    caller.update(key, limit=0)
    return [*after_raising, call()]


# By switch: its value, a probe, and what the probe observes without and with the switch.
CASES: dict[str, tuple[Any, Probe, Any, Any]] = {
    "last_used_at_frozen": (True, use_is_shown("a/b"), [True, True], [False, False]),
    "last_used_at_lag_seconds": (60, use_is_shown("a/b"), [True, True], [False, True]),
    "last_used_at_ignores_free_calls": (True, use_is_shown("a:free"), [True, True], [False, False]),
    "last_used_at_missing": (True, created_key_probe("last_used_at"), None, "missing"),
    "key_lookup_counts_as_use": (True, lookup_is_a_use, False, True),
    "limit_rounded_up_to_decimals": (2, created_key_probe("limit", limit=7.691), 7.691, 7.7),
    "zero_limit_refused": (True, creation_status(limit=0), 200, 400),
    "zero_limit_stored_as_null": (True, patched_limit(limit=0), 0, None),
    "zero_limit_unlimited": (True, call_with_zero_limit, 403, 200),
    "key_lookup_refuses_ordinary_keys": (True, ordinary_lookup, 200, 403),
    "key_lookup_refuses_management_keys": (True, management_lookup, 200, 401),
    "organization_id_missing": (True, account_type_is_shown, True, False),
    "propagation_seconds_missing": (True, propagation_is_announced, True, False),
    "creator_refused": (True, creation_status(creator_user_id="u"), 200, 400),
    "creator_ignored": (True, created_key_probe("creator_user_id", creator_user_id="u"), "u", None),
    "creator_hidden": (True, created_key_probe("creator_user_id", creator_user_id="u"), "u", None),
    "unreported_propagation_seconds": (60, calls_after(True), [401, 401], [200, 401]),
    "revoked_key_lookup_lag_seconds": (
        60,
        call_and_lookups_of_deleted_key,
        [401, 401, 401],
        [401, 200, 401],
    ),
    "enable_lag_seconds": (60, calls_after(True, False), [200, 200], [401, 200]),
    "deleted_key_activity_empty": (True, activity_of_deleted_key, 404, 200),
    "billed_by_invoice": (True, credits_and_call, (1000, 402), (0, 200)),
    "new_key_read_lag_seconds": (
        60,
        new_key_is_read_listed_and_assigned,
        [(200, 1, 1), (200, 1, 1)],
        [(404, 0, 0), (200, 1, 1)],
    ),
    "new_key_auth_lag_seconds": (60, calls_after(), [200, 200], [401, 200]),
    "account_wide_byok_unlisted": (True, listed_account_wide_byok, 1, 0),
    "other_workspace_key_not_found": (True, read_of_another_workspace, 403, 404),
    "opaque_hashes": (True, hash_is_sha256, True, False),
    "short_page_size": (2, two_listings, ["cba", "cba"], ["cb", "cb"]),
    "unstable_listing_order": (True, two_listings, ["cba", "cba"], ["abc", "cba"]),
    "name_truncated_to": (2, created_key_probe("name", name="abc"), "abc", "ab"),
    "name_punctuation_replaced": (True, created_key_probe("name", name="a/@+"), "a/@+", "a___"),
    "patch_clears_omitted_fields": (True, patched_limit(disabled=True), 5, None),
    "patch_ignores_null": (True, patched_limit(limit=None), None, 5),
    "policies_forbidden": (True, policy_listing, 200, 403),
    "usage_reset_lag_seconds": (60, daily_usage_at_midnight, [0, 0], [3, 0]),
    "spending_lag_seconds": (40, usage_after_spending, [3, 3], [0, 3]),
    "raised_limit_lag_seconds": (
        25,
        calls_after_raising_and_lowering,
        [200, 200, 403],
        [403, 200, 403],
    ),
}


@pytest.mark.parametrize("switch", CASES)
@pytest.mark.parametrize("is_on", [False, True])
@pytest.mark.organization
def test_a_switch_changes_what_a_client_observes(
    caller: Caller, clock: ManualClock, switch: str, is_on: bool
) -> None:
    value, probe, assumed, deviating = CASES[switch]
    if is_on:
        setattr(caller.account.deviations, switch, value)
    assert probe(caller, clock) == (deviating if is_on else assumed)


def test_errors_can_lack_their_code(sandbox: Sandbox) -> None:
    sandbox.account.deviations.errors_without_code = True
    response = httpx.get(f"{sandbox.openrouter_url}/key", trust_env=False)
    assert (response.status_code, list(response.json())) == (401, ["message"])


# By switch: the access, whether it is a workspace's, a request, and a part of each response.
ACCESS_CASES = {
    "existence_checked_before_permission": (
        "Read only", False, ("DELETE", f"/keys/{'0' * 64}"), "403", "404"
    ),
    "own_lookup_needs_no_grant": (custom(without=["Billing"]), False, ("GET", "/key"), "403", "200"),
    "grant_checked_before_scope": (
        custom(), True, ("GET", "/organization/members"), "scoped to", "does not have permission"
    ),
    "account_type_checked_before_grant": (custom(), False, ("POST", "/keys"), "403", "400"),
}  # fmt: skip


@pytest.mark.parametrize("switch", ACCESS_CASES)
@pytest.mark.parametrize("is_on", [False, True])
def test_a_switch_changes_the_refusal_of_a_management_key(sandbox: Sandbox, switch, is_on) -> None:
    account = sandbox.account
    account.access, is_scoped, request, assumed, deviating = ACCESS_CASES[switch]
    account.only_workspace = account.default_workspace if is_scoped else None
    setattr(account.deviations, switch, is_on)
    response = send(sandbox, *request, name="a key", creator_user_id="u")
    assert (deviating if is_on else assumed) in f"HTTP {response.status_code} {message(response)}"


def test_every_switch_is_tested() -> None:
    tested = {*CASES, *ACCESS_CASES, "errors_without_code"}
    assert tested == {field.name for field in fields(Deviations)}
