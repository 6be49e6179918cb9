"""The sandbox enforces a management key's access level, grants and scope, as OpenRouter publishes them."""

import pytest

from tests.sandbox.caller import message, send
from tests.support.scenarios.access import custom

pytestmark = pytest.mark.organization

NO_GRANT = "Management key does not have permission for this request"
HASH = "0" * 64
READS = {
    "API keys": ["/keys", f"/keys/{HASH}"],
    "Billing": ["/credits", "/key"],
    "Budgets": ["/workspaces/default/budgets"],
    "Workspaces": ["/workspaces"],
    "Guardrails": [
        "/guardrails",
        "/guardrails/assignments/keys",
        "/guardrails/policies/budget",
        "/guardrails/policies/account",
    ],
    "BYOK provider keys": ["/byok", "/byok/x"],
    "Broadcast destinations": ["/observability/destinations", "/observability/destinations/x"],
    "Activity": ["/activity"],
    "Analytics": ["/analytics/meta"],
    "Organization members": ["/organization/members"],
}
WRITES = {
    "API keys": ["POST /keys", f"PATCH /keys/{HASH}", f"DELETE /keys/{HASH}"],
    "Guardrails": [
        "POST /guardrails/x/assignments/keys",
        "POST /guardrails/x/assignments/keys/remove",
        f"GET /guardrails/policies/assignments/api-keys/{HASH}",
        f"PUT /guardrails/policies/assignments/api-keys/{HASH}",
    ],
    "BYOK provider keys": ["PATCH /byok/x"],
    "Broadcast destinations": ["PATCH /observability/destinations/x"],
}
ALL_READS = [f"GET {path}" for paths in READS.values() for path in paths]
ALL_WRITES = [request for requests in WRITES.values() for request in requests]


def refused(sandbox, access, requests=(*ALL_READS, *ALL_WRITES), refusal=NO_GRANT):
    sandbox.account.access = access
    responses = {request: send(sandbox, *request.split()) for request in requests}
    return [
        request
        for request, response in responses.items()
        if (response.status_code, message(response)) == (403, refusal)
    ]


def test_an_access_level_covers_all_resources(sandbox):
    assert refused(sandbox, "Read/write") == []
    assert refused(sandbox, "Read only") == ALL_WRITES


@pytest.mark.parametrize("resource", READS)
def test_a_grant_covers_the_routes_of_its_resource_and_no_others(sandbox, resource):
    writes = WRITES.get(resource, [])
    reads = [f"GET {path}" for path in READS[resource]]
    assert refused(sandbox, custom(without=[resource])) == [*reads, *writes]
    assert refused(sandbox, custom(read_only=[resource]), [*reads, *writes]) == writes


def test_one_keys_activity_also_needs_the_grant_for_keys(sandbox):
    request = f"GET /activity?api_key_hash={HASH}"
    assert refused(sandbox, custom(without=["API keys"]), [request])
    assert not refused(sandbox, custom(), [request])


@pytest.mark.parametrize("field", [{"creator_user_id": "user_1"}, {"external": {"user": "u"}}])
def test_only_read_write_may_say_whose_a_new_key_is(sandbox, field):
    assert send(sandbox, "POST", "/keys", name="a key", **field).status_code == 201
    sandbox.account.access = custom()
    assert message(send(sandbox, "POST", "/keys", name="a key", **field)) == NO_GRANT
    assert send(sandbox, "POST", "/keys", name="a key").status_code == 201


def test_a_custom_key_sees_creators_only_with_the_grant_for_members(sandbox):
    send(sandbox, "POST", "/keys", name="a key", creator_user_id="user_1")
    for without, shown in (([], "user_1"), (["Organization members"], None)):
        sandbox.account.access = custom(without=without)
        assert send(sandbox, "GET", "/keys").json()["data"][0]["creator_user_id"] == shown


def test_a_custom_key_sees_no_key_ids_of_a_workspace(sandbox):
    for access, is_shown in (("Read only", True), (custom(), False)):
        sandbox.account.access = access
        workspace = send(sandbox, "GET", "/workspaces").json()["data"][0]
        assert ("io_logging_api_key_ids" in workspace) is is_shown


def test_a_workspaces_key_is_refused_the_accounts_routes_and_other_workspaces(sandbox):
    other = sandbox.account.add_workspace("Other", "other")
    sandbox.account.only_workspace = sandbox.account.default_workspace
    refusal = "Management key is scoped to a workspace; this request requires an organization-scoped management key"
    assert refused(sandbox, "Read/write", ALL_READS, refusal) == [
        "GET /credits",
        "GET /workspaces",
        "GET /guardrails/policies/account",
        "GET /organization/members",
    ]
    response = send(sandbox, "GET", f"/keys?workspace_id={other}")
    assert message(response) == "Management key is scoped to a different workspace"
    assert refused(sandbox, custom(), ALL_READS) == ["GET /key"]
