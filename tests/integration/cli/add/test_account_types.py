"""What `add` sets up works on both types of account, whatever their optional routes answer."""

import json
from datetime import timedelta
from unittest.mock import patch

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter import ApiError, keys
from tests.support.scenarios.access import custom
from tests.support.stand import FIELD, ORGANIZATION_ID

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fixed_date", "instant_sleep")]

OPTIONAL_ROUTES = (
    "/workspaces",
    "/credits",
    "/guardrails/assignments/keys",
    "/byok",
    "/observability/destinations",
    "/guardrails/policies/account",
    "/guardrails/policies/budget",
    "/guardrails/policies/model-availability",
    "/guardrails/policies/moderation",
    "/guardrails/policies/capacity",
)
FAILURES = (
    *((FaultKind.ERROR, status) for status in (400, 401, 403, 404, 500)),
    *((FaultKind.HTML, status) for status in (200, 404)),
)
TAGS = [{"key": "team", "value": "search"}]
OPTIONAL_FIELDS = {"creator_user_id": "user_ann", "tags": TAGS, "external": {"user": "c-7"}}


def fail(user, route, status, kind=FaultKind.ERROR):
    fault = Fault(kind=kind, status=status, path=f"/api/v1{route}", count=None)
    user.stand.sandbox.faults.add(fault)


def reject(monkeypatch, *fields):
    """Let OpenRouter reject a new key with any of the fields. Return the list of its requests."""
    bodies = []
    parse = keys.parse

    def parse_strictly(model, body):
        if model is keys.NewKey:
            bodies.append(body)
            if any(field in body for field in fields):
                raise ApiError(400, "Invalid request parameters")
        return parse(model, body)

    monkeypatch.setattr(keys, "parse", parse_strictly)
    return bodies


def add_key_with(user, **fields):
    user.key = user.create_key(limit=50, limit_reset="monthly", **fields)
    user.env.write_text(f"{FIELD}={user.key}\n")
    user.add(user.env)


def application_key(user):
    """Return OpenRouter's record of the key in the application's file."""
    (key,) = user.keys_in(user.env)
    return user.stand.issued()[user.hash(key)]


def leak(user, code=0):
    """Report the application's key as leaked, check that it is revoked, and return the output."""
    (leaked,) = user.keys_in(user.env)
    with patch("rotator.cli.commands.leaked.command.read_input", leaked.encode):
        output = user.run("leaked", "--yes", code=code)
    assert not user.account.works(user.hash(leaked))
    return output


def test_a_personal_account_is_never_sent_a_creator(user, monkeypatch):
    bodies = reject(monkeypatch)
    user.add(user.env)
    user.run("rotate", "billing")
    leak(user)
    replaced = user.hash(user.create_key("ci"))[:12]
    user.add("--name", "ci", "--push", "cat >/dev/null", "--replaces", replaced)
    assert len(bodies) == 4
    assert not any("creator_user_id" in body for body in bodies)
    user.run("status")


@pytest.mark.organization
@pytest.mark.parametrize("account_type", ["known", "missing", "unreadable"])
def test_an_organization_keeps_the_creator(user, account_type):
    add_key_with(user, creator_user_id="user_ann")
    user.account.deviations.organization_id_missing = account_type == "missing"
    user.account.deviations.key_lookup_refuses_management_keys = account_type == "unreadable"
    user.run("rotate", "billing")
    assert application_key(user)["hash"] != user.hash(user.key)
    assert application_key(user)["creator_user_id"] == "user_ann"


@pytest.mark.parametrize("organization_id", [None, ORGANIZATION_ID])
def test_a_400_for_policies_means_none_only_on_a_personal_account(user, organization_id):
    user.add(user.env)
    fail(user, "/guardrails/policies/*", 400)
    user.run("check", code=1 if organization_id else 0)
    rotate_or_explain(user, "/guardrails/policies/budget")


@pytest.mark.parametrize(
    ("message", "code"),
    [("Policies are only available for organizations", 0), ("Invalid organization ID", 1)],
)
def test_a_400_for_policies_can_show_that_an_account_of_unknown_type_is_personal(
    user, message, code
):
    user.add(user.env)
    user.account.deviations.organization_id_missing = True
    body = f'{{"error": {{"code": 400, "message": "{message}"}}}}'
    path = "*/guardrails/policies/*"
    user.stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, status=400, path=path, body=body, count=None)
    )
    user.run("rotate", "billing", code=code)


def test_a_personal_account_of_unknown_type_rotates_and_loses_nothing(user):
    user.add(user.env)
    user.account.deviations.organization_id_missing = True
    assert "creator" not in user.run("rotate", "billing")
    assert user.keys_in(user.env) != [user.key]
    assert "creator" not in leak(user).rpartition("->")[2]
    assert user.account.works(application_key(user)["hash"])
    user.run("status")


@pytest.mark.organization
@pytest.mark.parametrize(
    ("rejected", "report"),
    [
        (["tags"], "has no tags"),
        (["external"], "without the old key's external user"),
        (["creator_user_id"], "without the old key's creator,"),
        (["tags", "external"], "without the old key's external user"),
        ([*OPTIONAL_FIELDS], "without the old key's creator, the old key's external user"),
    ],
)
def test_an_emergency_drops_only_the_rejected_optional_field(user, monkeypatch, rejected, report):
    add_key_with(user, **OPTIONAL_FIELDS)
    old = application_key(user)
    bodies = reject(monkeypatch, *rejected)
    user.run("rotate", "billing", code=1)
    assert len(bodies) == 1, "a routine rotation drops nothing"
    assert report in leak(user)
    assert user.account.works(application_key(user)["hash"])
    assert {field for field in OPTIONAL_FIELDS if field not in bodies[-1]} == {*rejected}
    for field in ("limit", "limit_reset", "workspace_id"):
        assert application_key(user)[field] == old[field]
    if rejected != ["tags"]:
        assert "`rotator release billing`" in user.run("status", code=3)
        user.run("release", "billing")
    user.run("status")


@pytest.mark.organization
def test_a_key_that_is_about_to_expire_is_replaced_without_its_rejected_creator(user):
    expires_at = user.stand.times() + timedelta(days=20)
    add_key_with(user, creator_user_id="user_ann", expires_at=f"{expires_at:%Y-%m-%dT%H:%M:%SZ}")
    user.account.deviations.creator_refused = True
    assert "`key.inherit_creator = false`" in user.wait(days=12, code=1)
    assert user.keys_in(user.env) == [user.key], "the rotation can still wait"
    assert "the old key's creator" in user.wait(days=5, code=3)
    assert application_key(user)["hash"] != user.hash(user.key)


@pytest.mark.organization
def test_a_working_key_that_replaces_names_keeps_its_creator(user, monkeypatch):
    replaced = user.hash(user.create_key("ci", creator_user_id="user_ann"))[:12]
    bodies = reject(monkeypatch, "creator_user_id")
    output = user.add("--name", "ci", "--push", "cat >/dev/null", "--replaces", replaced, code=None)
    assert "`key.inherit_creator = false`" in output
    assert [body["creator_user_id"] for body in bodies] == ["user_ann"]


@pytest.mark.organization
def test_a_new_target_gets_required_tags_from_the_key_that_it_replaces(user):
    user.account.required_tag_keys = {"team"}
    arguments = ("--name", "ci", "--push", "cat >/dev/null")
    rejected = user.add(*arguments, code=1)
    assert "create a key with them at OpenRouter, and name it with --replaces" in rejected
    assert "key.tags" not in rejected, "the configuration does not have the target"
    user.add(*arguments, "--replaces", user.hash(user.create_key("ci", tags=TAGS))[:12])
    issued = user.stand.issued().values()
    assert [key["tags"] for key in issued if key["name"].startswith("rotator/")] == [TAGS]


@pytest.mark.organization
def test_a_hidden_creator_needs_attention_if_only_the_new_key_shows_an_organization(user):
    replaced = user.hash(user.create_key("ci", creator_user_id="user_ann"))[:12]
    user.account.access = custom(without=["Organization members", "Billing"])
    user.add("--name", "ci", "--push", "cat >/dev/null", "--replaces", replaced, code=None)
    assert "the old key's creator" in " ".join(user.run("status", "ci", code=3).split())


@pytest.mark.organization
def test_a_change_of_the_limit_keeps_the_configured_tags(user):
    user.add(user.env, "--limit", "5/month")
    text = user.config.read_text()
    user.config.write_text(text.replace("{ limit", '{ tags = { team = "search" }, limit'))
    user.add("--name", "billing", "--limit", "7/month")
    user.run("rotate", "billing")
    assert (application_key(user)["limit"], application_key(user)["tags"]) == (7, TAGS)


@pytest.mark.organization
def test_a_failed_lookup_does_not_count_as_the_removal_of_a_mirrored_budget(user):
    guardrail = user.account.add_guardrail(user.hash(user.key))
    user.account.add_policy("budget", synced_from=guardrail)
    user.add(user.env)
    lookup = Fault(kind=FaultKind.ERROR, status=404, method="GET", path="*/assignments/api-keys/*")
    user.stand.sandbox.faults.add(lookup)
    user.run("rotate", "billing")
    policies = user.account.policies_of(application_key(user)["hash"])
    assert policies
    assert policies == user.account.policies_of(user.hash(user.key))


@pytest.mark.organization
@pytest.mark.parametrize("field", ["limit", "expires_at", "workspace_id"])
def test_a_rejected_restriction_is_never_dropped_and_the_leak_is_stopped(user, monkeypatch, field):
    expires_at = user.stand.times() + timedelta(days=200)
    add_key_with(user, **OPTIONAL_FIELDS, expires_at=f"{expires_at:%Y-%m-%dT%H:%M:%SZ}")
    bodies = reject(monkeypatch, field)
    assert "HTTP 400" in leak(user, code=3)
    assert bodies
    assert all(field in body for body in bodies)


def rotate_or_explain(user, route):
    """Check that a rotation works or that `check` fails and names the cause, and then leak."""
    check = user.run("check", code=None)
    user.run("rotate", "billing", "--timeout", "5s", code=None)
    is_rotated = user.keys_in(user.env) != [user.key]
    assert is_rotated == ("FAIL" not in check), check
    names_permission = route.startswith("/guardrails") and "may not read guardrail" in check
    assert is_rotated or names_permission or f"(GET {route}): HTTP" in check
    assert "management key is rejected" not in check + leak(user)
    assert user.account.works(application_key(user)["hash"])


@pytest.mark.parametrize("organization_id", [None, ORGANIZATION_ID])
@pytest.mark.parametrize(
    ("route", "kind", "status"),
    [
        pytest.param(route, *failure, marks=() if (row + column) % 7 == 0 else pytest.mark.full)
        for row, route in enumerate(OPTIONAL_ROUTES)
        for column, failure in enumerate(FAILURES)
    ],
)
def test_a_failing_optional_route_is_harmless_or_named_by_check(user, route, kind, status):
    user.add(user.env)
    fail(user, route, status, kind)
    rotate_or_explain(user, route)


@pytest.mark.parametrize("status", [400, 401, 403, 404])
def test_add_works_without_the_workspace_listing(user, status):
    fail(user, "/workspaces", status)
    assert "only one workspace is listed" in user.add(user.env)
    rotate_or_explain(user, "/workspaces")


def test_check_names_each_failed_listing(user):
    user.add(user.env)
    routes = ("/byok", "/observability/destinations", "/guardrails/policies/moderation")
    for route in routes:
        fail(user, route, 401)
    checks = json.loads(user.run("check", "--json", code=1))["checks"]
    failed = [check["detail"] for check in checks if not check["ok"]]
    assert len(failed) == len(routes)
    assert all(f"(GET {route}): HTTP 401" in " ".join(failed) for route in routes)


def test_check_fails_if_a_forbidden_listing_has_an_attachment_of_the_key(user):
    user.account.add_list("/byok", user.hash(user.key))
    user.add(user.env)
    user.run("rotate", "billing")
    user.key = user.served()
    fail(user, "/byok", 403)
    assert "(GET /byok): HTTP 403" in user.run("check", code=1)
    rotate_or_explain(user, "/byok")


def test_check_names_a_failing_lookup_of_the_served_key(user):
    user.add(user.env)
    lookup = Fault(kind=FaultKind.ERROR, status=401, method="GET", path="*/v1/keys/*", count=None)
    user.stand.sandbox.faults.add(lookup)
    assert "(GET /keys/{hash}): HTTP 401" in user.run("check", code=1)


def test_a_rate_limit_does_not_fail_check(user):
    user.add(user.env)
    fail(user, "/byok", 429, FaultKind.RATE_LIMIT)
    assert "warn rotation: not checked" in user.run("check")


def test_a_revoked_management_key_is_still_blamed(user):
    user.add(user.env)
    user.account.set_disabled(user.hash(user.stand.sandbox.management_key), disabled=True)
    assert "management key is rejected" in user.run("rotate", "billing", code=3)


@pytest.mark.parametrize("deviation", ["last_used_at_missing", "last_used_at_frozen"])
def test_the_advice_for_an_account_without_last_use_lets_the_drain_end(user, deviation):
    setattr(user.account.deviations, deviation, True)
    user.account.spend(user.hash(user.key), 1)
    setting = 'drain.evidence = "usage"'
    assert setting in user.add(user.env)
    assert setting in user.run("check", "--strict")
    table = "[policy.standard]\n"
    user.config.write_text(user.config.read_text().replace(table, f"{table}{setting}\n"))
    assert setting not in user.run("check")
    user.run("rotate", "billing")
    user.account.spend(user.hash(user.served()), 1)
    for _ in range(4):
        user.wait(days=2)
    assert not user.account.works(user.hash(user.key))


@pytest.mark.parametrize("spent", [0, 1])
def test_an_account_that_reports_last_use_gets_no_advice(user, spent):
    if spent:
        user.account.spend(user.hash(user.key), spent)
    assert "last_used_at" not in user.add(user.env) + user.run("check")


def test_the_reported_delay_of_a_revocation_fails_neither_selftest_nor_leaked(user):
    user.account.deviations.propagation_seconds_missing = True
    user.account.deviations.unreported_propagation_seconds = 66
    user.add(user.env)
    assert "pass disable_propagation" in user.run("selftest", "--yes", "--verbose")
    assert "OpenRouter rejects" in leak(user)


def test_an_ordinary_key_in_place_of_the_management_key_is_named(user):
    assert "not a management key" in user.add(user.env, code=3, OPENROUTER_MANAGEMENT_KEY=user.key)
