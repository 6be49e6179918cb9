"""The simulated OpenRouter API works with the official SDK, and matches the OpenAPI document."""

from datetime import UTC, datetime, timedelta

import pytest
from openrouter import OpenRouter, errors, operations

from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter import ALLOWLIST_FIELDS, Budget
from rotator.sandbox.openrouter.requests import KeyChange, NewKey
from rotator.sandbox.server import Sandbox
from tests.sandbox.published import ValidatingClient
from tests.sandbox.sdk import client, listed_keys
from tests.support.clock import ManualClock
from tests.support.scenarios.access import custom

# The SDK warns about deprecated fields when it parses a response that contains them.
pytestmark = pytest.mark.filterwarnings("ignore:.*DEPRECATED:DeprecationWarning")


@pytest.mark.organization
def test_the_sdk_creates_reads_changes_and_deletes_a_key(sdk: OpenRouter) -> None:
    created = sdk.api_keys.create(
        name="billing",
        limit=10,
        limit_reset="monthly",
        include_byok_in_limit=True,
        expires_at=datetime(2027, 1, 1, tzinfo=UTC),
        creator_user_id="user_1",
    )
    hash_ = created.data.hash
    fetched = sdk.api_keys.get(hash=hash_).data
    changed = sdk.api_keys.update(hash=hash_, disabled=True, limit=None).data

    assert (fetched.name, fetched.limit, fetched.limit_reset, fetched.creator_user_id) == (
        "billing",
        10,
        "monthly",
        "user_1",
    )
    assert fetched.expires_at == datetime(2027, 1, 1, tzinfo=UTC)
    assert (changed.disabled, changed.limit) == (True, None)
    assert sdk.api_keys.delete(hash=hash_).DELETED is True
    with pytest.raises(errors.NotFoundResponseError):
        sdk.api_keys.get(hash=hash_)


@pytest.mark.slow
def test_the_sdk_lists_and_pages(sdk: OpenRouter, sandbox: Sandbox) -> None:
    workspace = sandbox.account.add_workspace("Production", "production")
    for number in range(102):
        sdk.api_keys.create(name=f"key {number}", workspace_id=workspace)
    newest = listed_keys(sdk, workspace_id=workspace)
    sdk.api_keys.update(hash=newest[0].hash, disabled=True)
    rest = listed_keys(sdk, workspace_id=workspace, offset=100, include_disabled=True)

    assert (len(newest), newest[0].name) == (100, "key 101")
    assert [key.name for key in rest] == ["key 1", "key 0"]
    assert listed_keys(sdk, include_expired=True) == []
    listed = sdk.workspaces.list()
    assert listed is not None
    assert [row.slug for row in listed.result.data] == ["default", "production"]


def test_the_sdk_sees_its_own_key_and_the_credits(sdk: OpenRouter, sandbox: Sandbox) -> None:
    created = sdk.api_keys.create(name="mine", limit=3)
    with client(sandbox, created.key) as inference:
        own = inference.api_keys.get_current_key_metadata().data
        with pytest.raises(errors.ForbiddenResponseError):
            inference.credits.get_credits()

    assert (own.label, own.limit_remaining, own.is_management_key) == (created.data.label, 3, False)
    assert own.data_policy.zdr_required.other is False
    assert sdk.api_keys.get_current_key_metadata().data.is_management_key is True
    assert sdk.credits.get_credits().data.total_usage == 0


def test_the_sdk_sees_a_grant_until_it_is_exhausted(sdk: OpenRouter, sandbox: Sandbox) -> None:
    sandbox.account.total_credits = 10
    sandbox.account.grant_credits = 50
    key = sdk.api_keys.create(name="mine").data.hash
    for spent, grant in ((22, (50, 12)), (38, (None, None))):
        sandbox.account.spend(key, spent)
        totals = sdk.credits.get_credits().data
        assert (totals.total_credits, totals.total_usage) == (10, 10)
        assert (totals.grant_credits, totals.grant_usage) == grant


@pytest.mark.organization
def test_the_sdk_lists_workspace_wide_policies_apart(sdk: OpenRouter, sandbox: Sandbox) -> None:
    account = sandbox.account
    workspace = account.default_workspace
    other = account.add_workspace("Other", "other")
    added = account.add_account_policy(workspace, limit_usd=10.0)
    account.add_account_policy(default=True, opted_out=[other])
    own, default = sdk.guardrail_policies.list_account_policies().result.data
    assert set(added) == set(type(own).model_fields)
    assert (own.config.limit_usd, own.workspace_ids, own.is_default) == (10, [workspace], False)
    assert (default.is_default, default.opted_out_workspace_ids) == (True, [other])
    assert sdk.guardrail_policies.list_budget_policies(workspace_id=workspace).result.data == []
    with client(sandbox, sdk.api_keys.create(name="capped").key) as inference:
        (budget,) = inference.api_keys.get_current_key_metadata().data.budgets
    assert (budget.guardrail_id, budget.limit_usd) == (own.id, 10)


def test_the_sdk_lists_the_budgets_of_a_workspace(sdk: OpenRouter, sandbox: Sandbox) -> None:
    account = sandbox.account
    workspace = account.add_workspace("Production", "production")
    account.budgets += [
        Budget("workspace", workspace, 2, "daily", include_byok=True),
        Budget("workspace", workspace, 90, include_byok=True),
        Budget("workspace_default_key", workspace, 1),
    ]
    listed = sdk.workspaces.list_budgets(workspace_ref="production")
    assert [(row.workspace_id, row.limit_usd, row.reset_interval) for row in listed.data] == [
        (workspace, 2, "daily"),
        (workspace, 90, None),
    ]
    assert listed.include_byok_in_budgets is True
    assert sdk.workspaces.list_budgets(workspace_ref=account.default_workspace).data == []
    with pytest.raises(errors.NotFoundResponseError):
        sdk.workspaces.list_budgets(workspace_ref="unknown")


def test_the_sdk_reads_which_budget_blocks_a_key(sdk: OpenRouter, sandbox: Sandbox) -> None:
    created = sdk.api_keys.create(name="mine", limit=3, external={"user": "u1"})
    sandbox.account.budgets.append(Budget("workspace", created.data.workspace_id, 2, "daily"))
    sandbox.account.spend(created.data.hash, 2)
    with client(sandbox, created.key) as inference:
        budget = inference.api_keys.get_current_key_metadata().data.effective_budget
        with pytest.raises(errors.ForbiddenResponseError, match="budget limit exceeded"):
            inference.chat.send(model="x", messages=[{"role": "user", "content": "ping"}])

    assert budget is not None
    assert (budget.scope, budget.remaining_usd) == ("workspace", 0)
    assert budget.resets_at == datetime(2026, 3, 5, tzinfo=UTC)
    assert created.data.external_user == "u1"


def test_the_sdk_moves_keys_between_guardrails(sdk: OpenRouter, sandbox: Sandbox) -> None:
    keys = [sdk.api_keys.create(name=f"key {number}").data.hash for number in range(3)]
    strict, loose = sandbox.account.add_guardrail(keys[0]), sandbox.account.add_guardrail(*keys[1:])
    moved = sdk.guardrails.bulk_assign_keys(id=strict, key_hashes=[keys[1], "unknown"])
    sdk.api_keys.delete(hash=keys[0])

    def pages(limit: int) -> list[list[str]]:
        assignments, response = [], sdk.guardrails.list_key_assignments(limit=limit)
        assert response is not None
        assert response.result.total_count == 3, "also those of deleted keys"
        for offset in range(0, 3, limit):
            page = sdk.guardrails.list_key_assignments(limit=limit, offset=offset)
            assert page is not None
            assignments.append([assignment.key_hash for assignment in page.result.data])
        return assignments

    assert moved.assigned_count == 1, "an unknown key is passed over"
    assert pages(1) == [[], [keys[1]], [keys[2]]], "a page may be short before the end"
    assert sandbox.account.guardrail_of(keys[1]) == strict
    listed = sdk.guardrails.list()
    assert listed is not None
    assert {guardrail.id for guardrail in listed.result.data} == {strict, loose}
    assert sdk.guardrails.bulk_unassign_keys(id=strict, key_hashes=keys).unassigned_count == 1
    sandbox.account.access = custom(without=["Guardrails"])
    with pytest.raises(errors.ForbiddenResponseError, match="does not have permission"):
        sdk.guardrails.list_key_assignments()


def test_the_sdk_reads_and_changes_allowlists(sdk: OpenRouter, sandbox: Sandbox) -> None:
    first, second = (sdk.api_keys.create(name=name).data.hash for name in ("first", "second"))
    account = sandbox.account
    provider_key = account.add_list("/byok", first)
    destination = account.add_list("/observability/destinations")
    keys, places = sdk.byok.list(), sdk.observability.list()
    assert keys is not None
    assert places is not None
    assert [entry.allowed_api_key_hashes for entry in keys.result.data] == [[first]]
    assert [entry.model_dump()["api_key_hashes"] for entry in places.result.data] == [None]

    sdk.byok.update(id=provider_key, allowed_api_key_hashes=[first, second])
    sdk.observability.update(id=destination, api_key_hashes=[second])
    assert sdk.byok.get(id=provider_key).data.allowed_api_key_hashes == [first, second]
    assert account.listed_in("/observability/destinations", destination) == [second]
    account.set_deleted(first)
    for refused in ([], [first, second], ["0" * 64], [second] * 101):
        with pytest.raises(errors.BadRequestResponseError):
            sdk.byok.update(id=provider_key, allowed_api_key_hashes=refused)
    account.access = custom(without=["BYOK provider keys"])
    with pytest.raises(errors.OpenRouterError, match="does not have permission"):
        sdk.byok.list()


def test_the_sdk_completes_a_chat_with_a_minted_key(sdk: OpenRouter, sandbox: Sandbox) -> None:
    created = sdk.api_keys.create(name="chat")
    with client(sandbox, created.key) as inference:
        response = inference.chat.send(
            model="sandbox/echo", messages=[{"role": "user", "content": "ping"}]
        )

    assert response.choices[0].message.content == "This is the sandbox."
    assert sdk.api_keys.get(hash=created.data.hash).data.usage > 0


def test_the_sdk_raises_its_typed_errors(sdk: OpenRouter, sandbox: Sandbox) -> None:
    with pytest.raises(errors.BadRequestResponseError, match="No update fields provided"):
        sdk.api_keys.update(hash=sdk.api_keys.create(name="x").data.hash)
    with (
        client(sandbox, "sk-or-v1-unknown") as stranger,
        pytest.raises(errors.UnauthorizedResponseError, match="User not found"),
    ):
        stranger.api_keys.list()
    sandbox.account.changes_per_day = 0
    with pytest.raises(errors.TooManyRequestsResponseError) as caught:
        sdk.api_keys.create(name="y")
    assert caught.value.headers["x-ratelimit-remaining"] == "0"


def test_keys_have_exactly_the_fields_that_the_sdk_knows(sandbox: Sandbox) -> None:
    account, management = sandbox.account, f"Bearer {sandbox.management_key}"
    created = account.create_key(management, {"name": "a"})
    hash_ = created["data"]["hash"]
    own = account.current_key(f"Bearer {created['key']}")["data"]
    disabled = account.update_key(management, hash_, {"disabled": True})
    for fields, model in (
        (NewKey.model_fields, operations.CreateKeysRequestBody),
        (KeyChange.model_fields, operations.UpdateKeysRequestBody),
        (created, operations.CreateKeysResponse),
        (created["data"], operations.CreateKeysData),
        (created["data"], operations.ListData),
        (own, operations.GetCurrentKeyData),
        (disabled, operations.UpdateKeysResponse),
        (account.delete_key(management, hash_), operations.DeleteKeysResponse),
    ):
        expected = {field.alias or name for name, field in model.model_fields.items()}
        assert set(fields) == expected, model.__name__


@pytest.mark.organization
def test_the_sdk_sets_replaces_and_filters_by_tags(sdk: OpenRouter) -> None:
    tags = [{"key": "Team", "value": "Billing:EU"}, {"key": "prod"}]
    tagged = sdk.api_keys.create(name="tagged", tags=tags, creator_user_id="user_1").data
    assert sdk.api_keys.create(name="plain").data.tags == []
    assert [(tag.key, tag.value) for tag in tagged.tags] == [("Team", "Billing:EU"), ("prod", None)]

    for query in ({"tag": "team"}, {"tag": "team:billing:eu"}, {"creator_user_id": "user_1"}):
        assert [key.name for key in listed_keys(sdk, **query)] == ["tagged"]
    assert listed_keys(sdk, tag="team:billing") == []
    assert len(sdk.api_keys.update(hash=tagged.hash, name="renamed").data.tags) == 2
    assert sdk.api_keys.update(hash=tagged.hash, tags=[]).data.tags == []
    for names in ("abcdef", "aA", ["a:b"], ["a" * 33]):
        with pytest.raises(errors.BadRequestResponseError, match="tags"):
            sdk.api_keys.create(name="x", tags=[{"key": name} for name in names])


def test_a_required_tag_needs_a_value_and_ignores_case(sdk: OpenRouter, sandbox: Sandbox) -> None:
    sandbox.account.required_tag_keys = {"team"}
    assert sdk.api_keys.create(name="x", tags=[{"key": "Team", "value": "search"}]).data.tags
    for tags in ([], [{"key": "team"}], [{"key": "stage", "value": "test"}]):
        with pytest.raises(errors.BadRequestResponseError, match="tags"):
            sdk.api_keys.create(name="x", tags=tags)


def test_a_revoked_key_is_accepted_for_the_reported_propagation_time(
    sdk: OpenRouter, sandbox: Sandbox, clock: ManualClock
) -> None:
    account = sandbox.account
    account.propagation_seconds = 60
    disabled, deleted = (sdk.api_keys.create(name=name) for name in ("disabled", "deleted"))
    hash_ = disabled.data.hash
    assert sdk.api_keys.update(hash=hash_, limit=1).propagation_seconds is None
    assert sdk.api_keys.update(hash=hash_, disabled=True).propagation_seconds == 60
    assert sdk.api_keys.delete(hash=deleted.data.hash).propagation_seconds == 60

    clock.advance(seconds=59)
    assert sdk.api_keys.update(hash=hash_, disabled=True).propagation_seconds is None
    for key in (disabled, deleted):
        account.complete(f"Bearer {key.key}", {})
    clock.advance(seconds=1)
    assert not account.works(deleted.data.hash)
    sdk.api_keys.delete(hash=hash_)  # This must not start another propagation time.
    with client(sandbox, disabled.key) as app, pytest.raises(errors.UnauthorizedResponseError):
        app.api_keys.get_current_key_metadata()


def test_a_workspace_scoped_management_key_reaches_only_its_workspace(
    sdk: OpenRouter, sandbox: Sandbox
) -> None:
    account = sandbox.account
    workspace = account.add_workspace("Production", "production")
    foreign = sdk.api_keys.create(name="foreign").data.hash
    foreign_guardrail, foreign_byok = account.add_guardrail(foreign), account.add_list("/byok")
    account.only_workspace = workspace
    own = sdk.api_keys.create(name="own").data
    guardrail = account.add_guardrail(workspace=workspace)

    assert own.workspace_id == workspace
    for change in (sdk.guardrails.bulk_assign_keys, sdk.guardrails.bulk_unassign_keys):
        for unknown in ("0" * 64, foreign):
            with pytest.raises(errors.BadRequestResponseError):
                change(id=guardrail, key_hashes=[own.hash, unknown])
        with pytest.raises(errors.NotFoundResponseError):
            change(id=foreign_guardrail, key_hashes=[own.hash])
    assert account.guardrail_of(own.hash) is None
    sdk.guardrails.bulk_assign_keys(id=guardrail, key_hashes=[own.hash])
    assert [row.key_hash for row in sdk.guardrails.list_key_assignments().result.data] == [own.hash]
    with pytest.raises(errors.ForbiddenResponseError):
        sdk.guardrails.list_key_assignments(workspace_id=account.default_workspace)
    with pytest.raises(errors.NotFoundResponseError):
        sdk.byok.get(id=foreign_byok)


def test_a_byok_credential_keeps_a_moved_key_but_takes_no_key_from_another_workspace(
    sdk: OpenRouter, sandbox: Sandbox
) -> None:
    elsewhere = sandbox.account.add_workspace("Production", "production")
    moved = sdk.api_keys.create(name="moved").data.hash
    foreign = sdk.api_keys.create(name="foreign", workspace_id=elsewhere).data.hash
    credential = sandbox.account.add_list("/byok", moved)
    sdk.api_keys.update(hash=moved, workspace_id=elsewhere)

    sdk.byok.update(id=credential, allowed_api_key_hashes=[moved])
    with pytest.raises(errors.BadRequestResponseError):
        sdk.byok.update(id=credential, allowed_api_key_hashes=[moved, foreign])


def test_the_sdk_reads_a_destination_that_filters_by_key_name(
    sdk: OpenRouter, sandbox: Sandbox
) -> None:
    sandbox.account.add_name_filtered_destination("equals", "billing")
    (destination,) = sdk.observability.list().result.data
    (rule,) = destination.filter_rules.groups[0].rules
    assert (rule.field, rule.operator, rule.value) == ("api_key_name", "equals", "billing")


def test_unknown_fields_appear_in_responses_and_cannot_be_written(
    sdk: OpenRouter, published: ValidatingClient
) -> None:
    account = published.sandbox.account
    account.unknown_key_fields, account.unknown_response_fields = {"region": None}, {"trace": 1}
    pinned = sdk.api_keys.create(name="pinned").data.hash
    account.set_unknown_setting(pinned, "region", "eu")
    created = published.call("POST", "/keys", {"name": "copy", "region": "eu"})
    listing = published.call("GET", "/keys")

    assert (created["trace"], created["data"]["trace"], listing["trace"]) == (1, 1, 1)
    assert [(key["region"], key["trace"]) for key in listing["data"]] == [(None, 1), ("eu", 1)]


def test_the_activity_has_completed_days_and_the_quirks_of_live_responses(
    sdk: OpenRouter, published: ValidatingClient, clock: ManualClock
) -> None:
    account = published.sandbox.account
    created = sdk.api_keys.create(name="a")
    for _ in range(40):
        clock.advance(days=1)
        account.spend(created.data.hash, 1, model="a/b")
        account.spend(created.data.hash, 2, byok=1, model="a/b")
    today = account.now().date()

    rows = sdk.analytics.get_user_activity(request={"api_key_hash": created.data.hash}).data
    assert [row.date_ for row in rows[:2]] == [f"{today - timedelta(days=1)} 00:00:00"] * 2
    assert sum(row.usage for row in rows) == 31 * 3
    assert sum(row.byok_usage_inference for row in rows) == 31
    assert len(published.call("GET", "/activity")["data"]) == len(rows)
    for options, status in (
        ({"query": f"?date={today}"}, 400),
        ({"query": f"?api_key_hash={'0' * 64}"}, 404),
        ({"key": created.key}, 403),
    ):
        assert published.call("GET", "/activity", **options)["error"]["code"] == status


def test_faults_inject_a_firewall_page_and_a_conflict(sdk: OpenRouter, sandbox: Sandbox) -> None:
    hash_ = sdk.api_keys.create(name="a").data.hash
    sandbox.faults.add(Fault(kind=FaultKind.HTML, status=403))
    sandbox.faults.add(Fault(kind=FaultKind.ERROR, status=409))
    with pytest.raises(errors.OpenRouterDefaultError, match="<html>") as blocked:
        sdk.api_keys.update(hash=hash_, limit=1)
    with pytest.raises(errors.ConflictResponseError):
        sdk.api_keys.update(hash=hash_, limit=1)
    assert blocked.value.status_code == 403


@pytest.mark.organization
def test_every_response_matches_the_openapi_document(
    published: ValidatingClient, clock: ManualClock
) -> None:
    call = published.call
    everything = {
        "name": "full",
        "limit": 5.5,
        "limit_reset": "weekly",
        "expires_at": "2027-01-01T00:00:00Z",
        "creator_user_id": "user_1",
        "include_byok_in_limit": True,
    }
    created = call("POST", "/keys", everything)
    key_path = f"/keys/{created['data']['hash']}"
    published.sandbox.account.spend(created["data"]["hash"], 0.25, byok=0.5)
    clock.advance(hours=1)
    call("GET", key_path)
    call("PATCH", key_path, {"name": "b", "disabled": True, "limit": None, "limit_reset": None})
    call("GET", "/keys", query="?include_disabled=true&include_expired=true&offset=0")
    call("GET", "/key")
    call("GET", "/key", key=call("POST", "/keys", {"name": "bare"})["key"])
    call("GET", "/credits")
    call("GET", "/credits", key=call("POST", "/keys", {"name": "bare"})["key"])
    call("GET", "/workspaces", query="?limit=1")
    for path, field in ALLOWLIST_FIELDS.items():
        listed = published.sandbox.account.add_list(path, created["data"]["hash"])
        call("GET", path)
        call("PATCH", f"{path}/{listed}", {field: None})
        call("PATCH", f"{path}/{listed}", {field: []})
        call("GET", f"{path}/unknown")
    call("POST", "/keys", {"name": ""})
    call("PATCH", key_path, {})
    call("GET", "/keys", query="?offset=-1")
    call("GET", "/keys", query="?workspace_id=default")
    call("DELETE", key_path)
    for method in ("GET", "PATCH", "DELETE"):
        call(method, key_path, {"name": "x"} if method == "PATCH" else None)
        call(method, key_path, {"name": "x"} if method == "PATCH" else None, key=None)
    call("GET", "/keys", key=None)
    call("GET", "/key", key="sk-or-v1-unknown")
    call("POST", "/keys", {"name": "x"}, key=None)
    published.sandbox.account.changes_per_day = 0
    for method, path in (("POST", "/keys"), ("PATCH", key_path), ("DELETE", key_path)):
        call(method, path, {"name": "x"})

    checked = {(method, template, status) for method, template, status in published.validated}
    for method, template in (("GET", "/keys"), ("GET", "/keys/{hash}"), ("DELETE", "/keys/{hash}")):
        assert {(method, template, 200), (method, template, 401)} <= checked
    assert {status for *_, status in checked} == {200, 201, 400, 401, 403, 404, 429}
