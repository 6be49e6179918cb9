"""`rotator selftest` against the sandbox: with every assumption true, with each false, and with faults."""

import json
import os
import re
import shlex
import signal
from datetime import datetime, timedelta
from itertools import pairwise
from urllib.parse import urlsplit

import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.openrouter.client import OpenRouterClient
from rotator.adapters.openrouter.probe import OpenRouterProbe
from rotator.cli.common import standalone
from rotator.core.selftest import SelftestCheck
from rotator.engine.selftest.throwaway import ThrowawayKeys
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter import key_hash
from tests.integration.cli.json_shapes import SHOWN, assert_same_shape
from tests.integration.cli.selftest.harness import add_key
from tests.support.command_line import run_cli
from tests.support.docs.markdown import FENCE, first_column, part
from tests.support.network.loopback import CERTIFICATE
from tests.support.network.obstacles import Proxy, Tls
from tests.support.paths import ROOT
from tests.support.scenarios.access import custom, documented_grants
from tests.support.scenarios.delays import measured_profile
from tests.support.scenarios.policies import adopt, output
from tests.support.stand import Stand

pytestmark = pytest.mark.usefixtures("instant_sleep")

FREE = ("--free-model", "sandbox/echo:free")
PAID = ("--paid-model", "sandbox/echo")
KEYS, KEY = "/api/v1/keys", "/api/v1/keys/*"
READ_CHECKS = {
    "guardrail_listing": "/guardrails/assignments/keys",
    "byok_allowlists": "/byok/*",
    "log_allowlists": "/observability/destinations",
    "policy_listing": "/guardrails/policies/moderation",
    "workspace_listing": "/workspaces",
    "budgets": "/workspaces/*/budgets",
    "credits": "/credits",
    "activity": "/activity",
}
"""Checks of reads, each with one of its routes."""


@pytest.fixture(autouse=True)
def _only_the_sandbox(monkeypatch):
    """The command's default address is the real provider. All tests here run in this process."""
    connect = OpenRouterClient.__init__

    def guarded(self, base_url, *rest):
        assert urlsplit(base_url).hostname in {"127.0.0.1", "localhost"}
        connect(self, base_url, *rest)

    monkeypatch.setattr(OpenRouterClient, "__init__", guarded)


def add_key_in_other_workspace(stand: Stand) -> str:
    """Return its hash, and limit the management key to the default workspace."""
    account = stand.sandbox.account
    other = add_key(stand, workspace_id=account.add_workspace("Other", "other"))
    account.only_workspace = account.default_workspace
    return other


def throwaway_keys(stand: Stand) -> list[dict]:
    return [key for key in stand.issued().values() if "selftest" in key["name"]]


def remaining(stand: Stand) -> list[dict]:
    return [key for key in throwaway_keys(stand) if not key["deleted"]]


def writes(stand: Stand) -> int:
    count = stand.sandbox.calls.count
    return sum(count("openrouter", method, f"{KEYS}*") for method in ("POST", "PATCH", "DELETE"))


def selftest(stand: Stand, *options: str, code: int = 0) -> dict:
    """Return the report, after checking what must hold for every run."""
    result = stand.call("--log-level", "debug", "selftest", "--yes", "--json", *options)
    assert result.exit_code == code, result.output
    report = json.loads(result.stdout)
    assert_same_shape(report, SHOWN["selftest"])
    assert [check["id"] for check in report["checks"]] == list(SelftestCheck)
    assert report["ok"] is (code == 0)
    assert writes(stand) <= report["writes"] <= 30
    assert "sk-or-" not in result.output
    named = {key["name"] for key in report["leftover_keys"]}
    assert {key["name"] for key in remaining(stand)} <= named
    assert all(name in result.stderr for name in named)
    return report


def checks_with(report: dict, verdict: str) -> set[str]:
    return {check["id"] for check in report["checks"] if check["verdict"] == verdict}


def after_call(monkeypatch, method: str, number: int, action) -> None:
    """Run an action after the nth call to a method of the probe has returned."""
    original, count = getattr(OpenRouterProbe, method), iter(range(1, 1000))

    def wrapped(*args):
        response = original(*args)
        if next(count) == number:
            action()
        return response

    monkeypatch.setattr(OpenRouterProbe, method, wrapped)


# --- every assumption holds ----------------------------------------------------------------------


@pytest.mark.organization
def test_every_check_can_pass_and_nothing_else_changes(stand: Stand) -> None:
    for number in range(100):
        add_key(stand, creator_user_id=f"user_{number % 4}")
    other = add_key_in_other_workspace(stand)
    stand.sandbox.account.only_workspace = None  # a scoped key may not read the account's credits
    stand.sandbox.account.propagation_seconds = 3
    before = stand.issued()
    report = selftest(stand, *FREE, *PAID, "--other-workspace-key", other)
    assert checks_with(report, "pass") == set(SelftestCheck)
    assert {name: stand.issued()[name] for name in before} == before
    assert report["keys_created"] == len(throwaway_keys(stand)) == 11
    assert report["leftover_keys"] == []
    assert report["seconds"] < 60
    for key in throwaway_keys(stand):
        assert key["limit"] <= 0.01
        assert key["usage"] == 0
        assert datetime.fromisoformat(key["expires_at"]) <= stand.times() + timedelta(hours=1)
    paths = {call.path for call in stand.sandbox.calls.last() if call.method != "GET"}
    assert {path for path in paths if not path.startswith(KEYS)} == {"/api/v1/chat/completions"}
    assert stand.sandbox.calls.count("vault") == 0
    assert not stand.audit.exists()


def test_by_default_only_the_free_router_is_called_and_the_plan_says_so(stand: Stand) -> None:
    result = stand.call("selftest", "--yes")
    assert result.exit_code == 0, result.output
    assert set(re.findall(r"\w+", result.stdout)) & set(SelftestCheck) == {
        "zero_limit_blocks", "key_creator", "listing_page_size", "other_workspace_key",
    }  # fmt: skip
    assert "call openrouter/free up to 2 times" in " ".join(result.stderr.split())
    assert "29 passed, 0 failed, 4 skipped; 7 test keys created and deleted." in result.stdout
    assert stand.sandbox.calls.count("openrouter", path="*/completions") == 2
    assert {key["usage"] for key in throwaway_keys(stand)} == {0}


def fail_during_last_check(stand: Stand, monkeypatch, **fault) -> None:
    """Inject a fault once the check of `last_used_at` begins, and until the cleanup."""
    create = ThrowawayKeys.create
    clean_up = ThrowawayKeys.clean_up

    def create_with_fault(keys, template, **options):
        if template.name == "usage":
            stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, count=None, **fault))
        return create(keys, template, **options)

    monkeypatch.setattr(ThrowawayKeys, "create", create_with_fault)
    monkeypatch.setattr(
        ThrowawayKeys, "clean_up", lambda keys: stand.sandbox.faults.clear() or clean_up(keys)
    )


def assert_last_used_at_skipped(stand: Stand, reason: str) -> None:
    report = selftest(stand)
    (check,) = (check for check in report["checks"] if check["id"] == "last_used_at")
    assert (check["verdict"], check["error"]) == ("skipped", False)
    assert reason in check["detail"]
    assert remaining(stand) == []


@pytest.mark.parametrize("switch", ["frozen", "ignores_free_calls", "missing"])
def test_by_default_a_last_used_at_that_does_not_move_is_skipped(stand: Stand, switch) -> None:
    setattr(stand.sandbox.account.deviations, f"last_used_at_{switch}", True)
    assert_last_used_at_skipped(stand, "last_used_at was not set in 60 s of use")


@pytest.mark.table
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ({"path": "*/completions", "status": 429}, "the model call failed"),
        ({"path": "*/completions", "status": 404}, "the model call failed"),
        ({"method": "POST", "path": KEYS, "status": 400}, "could not be created"),
        ({"method": "GET", "path": KEY, "status": 429}, "429"),
    ],
)
def test_by_default_an_error_in_the_check_of_last_used_at_changes_no_exit_code(
    stand: Stand, monkeypatch, fault, reason
) -> None:
    fail_during_last_check(stand, monkeypatch, **fault)
    assert_last_used_at_skipped(stand, reason)


def test_by_default_the_check_of_last_used_at_ends_in_three_minutes_if_requests_are_slow(
    stand: Stand, monkeypatch
) -> None:
    stand.sandbox.account.deviations.last_used_at_lag_seconds = 40
    stand.write(timeout="1m", claim_timeout="5m")
    send = OpenRouterClient.send
    started = []

    def send_slowly(client, method, path, credential, timeout, **options):
        if str((options.get("body") or {}).get("name")).endswith("-usage"):
            started.append(stand.times())
        if started and method != "DELETE":
            SystemClock().sleep(timeout - 1)
        return send(client, method, path, credential, timeout, **options)

    monkeypatch.setattr(OpenRouterClient, "send", send_slowly)
    assert_last_used_at_skipped(stand, "too slow")
    assert stand.times() - started[0] < timedelta(minutes=3)


def test_the_measured_delays_a_slow_model_and_one_429_fail_no_check(stand: Stand, monkeypatch):
    stand.sandbox.account.deviations = measured_profile()
    stand.sandbox.faults.add(Fault(kind=FaultKind.RATE_LIMIT, path="*/completions", retry_after=20))
    send = OpenRouterClient.send
    tokens = []

    def send_to_slow_model(client, method, path, *args, **options):
        if path.endswith("/completions"):
            tokens.append(options["body"]["max_tokens"])
            SystemClock().sleep(5)
        return send(client, method, path, *args, **options)

    monkeypatch.setattr(OpenRouterClient, "send", send_to_slow_model)
    assert "last_used_at" in checks_with(selftest(stand), "pass")
    assert tokens == [16, 16, 16]


def test_the_free_router_as_an_option_gets_the_long_wait(stand: Stand) -> None:
    stand.sandbox.account.deviations.last_used_at_lag_seconds = 100
    result = stand.call("selftest", "--yes")
    assert "--free-model waits longer" in " ".join(result.stdout.split())
    stand.sandbox.calls.reset()
    assert "last_used_at" in checks_with(selftest(stand, "--free-model", "openrouter/free"), "pass")


@pytest.mark.table
@pytest.mark.parametrize(("configured", "gap"), [(6000, 1.0), (20, 3.0)])
def test_writes_are_paced(stand: Stand, monkeypatch, configured: int, gap: float) -> None:
    stand.path.write_text(stand.path.read_text().replace("= 6000", f"= {configured}"))
    send, times = OpenRouterClient.send, []

    def recording(self, method, *args, **kwargs):
        if method != "GET":
            times.append(stand.times().timestamp())
        return send(self, method, *args, **kwargs)

    monkeypatch.setattr(OpenRouterClient, "send", recording)
    selftest(stand)
    # The mean, because a busy machine may delay one write between its turn and this recording.
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert sum(gaps) / len(gaps) > 0.9 * gap


@pytest.mark.organization
def test_creators_beyond_the_budget_are_not_reported_as_checked(stand: Stand) -> None:
    for number in range(5):
        add_key(stand, creator_user_id=f"user_{number}")
    assert "key_creator" in checks_with(selftest(stand), "skipped")


def test_a_propagation_that_is_too_long_to_wait_for_is_skipped(stand: Stand, monkeypatch) -> None:
    monkeypatch.setattr("rotator.engine.selftest.timing_checks._MAX_PROPAGATION_SECONDS", 3.0)
    stand.sandbox.account.propagation_seconds = 3600
    skipped = checks_with(selftest(stand), "skipped")
    assert {"disable_propagation", "delete_propagation", "enable_propagation"} <= skipped


# --- one assumption is false ---------------------------------------------------------------------

DEVIATIONS = [
    ("last_used_at_frozen", True, "last_used_at"),
    ("last_used_at_lag_seconds", 3600, "last_used_at"),
    ("last_used_at_ignores_free_calls", True, "last_used_at"),
    ("last_used_at_missing", True, "last_used_at"),
    ("limit_rounded_up_to_decimals", 2, "limit_rounding"),
    ("zero_limit_refused", True, "zero_limit"),
    ("zero_limit_stored_as_null", True, "zero_limit"),
    ("zero_limit_unlimited", True, "zero_limit zero_limit_blocks"),
    ("key_lookup_refuses_ordinary_keys", True, "key_lookup"),
    ("key_lookup_refuses_management_keys", True, "management_key_lookup"),
    ("creator_refused", True, "key_creator"),
    ("creator_ignored", True, "key_creator"),
    ("creator_hidden", True, "key_creator"),
    ("unreported_propagation_seconds", 20, "disable_propagation delete_propagation"),
    ("enable_lag_seconds", 30, "enable_propagation"),
    ("new_key_read_lag_seconds", 20, "new_key_visible"),
    ("new_key_auth_lag_seconds", 20, "new_key_visible"),
    ("other_workspace_key_not_found", True, "other_workspace_key"),
    ("opaque_hashes", True, "key_hash"),
    ("short_page_size", 4, "listing_page_size"),
    ("unstable_listing_order", True, "listing_order"),
    ("name_truncated_to", 100, "long_name"),
    ("name_punctuation_replaced", True, "long_name"),
    ("patch_clears_omitted_fields", True, "partial_update"),
    ("patch_ignores_null", True, "partial_update"),
    ("errors_without_code", True, "error_format"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("switch", "value", "failing"), DEVIATIONS)
@pytest.mark.organization
def test_a_false_assumption_fails_its_check_and_no_other(stand: Stand, switch, value, failing):
    account = stand.sandbox.account
    add_key(stand, creator_user_id="user_ann")
    account._keys[key_hash(stand.sandbox.management_key)].creator_user_id = "user_ann"
    options = ["--other-workspace-key", add_key_in_other_workspace(stand)]
    options += FREE if "last_used" in switch else PAID if "zero" in switch else ()
    setattr(account.deviations, switch, value)
    report = selftest(stand, *options, code=1)
    assert checks_with(report, "fail") == set(failing.split())
    # Without its code, the 403 for the account's credits may be a firewall's.
    assert report["complete"] is (switch != "errors_without_code")
    assert report["leftover_keys"] == []


def reject(stand: Stand, method: str, path: str, status: int, count: int | None = None) -> None:
    body = json.dumps({"error": {"code": status, "message": "Rejected"}} if status >= 400 else {})
    fault = Fault(
        kind=FaultKind.ERROR, method=method, path=f"/api/v1{path}", status=status, body=body, count=count
    )  # fmt: skip
    stand.sandbox.faults.add(fault)


@pytest.mark.table
@pytest.mark.parametrize("status", [400, 200], ids=["rejected", "malformed"])
@pytest.mark.organization
def test_a_read_that_rotator_cannot_use_fails_its_check(stand: Stand, status: int) -> None:
    stand.sandbox.account.add_list("/byok", add_key(stand))
    for path in READ_CHECKS.values():
        reject(stand, "GET", path, status)
    report = selftest(stand, code=1)
    assert (checks_with(report, "fail"), report["complete"]) == (set(READ_CHECKS), True)


@pytest.mark.organization
def test_a_failed_read_names_its_route_but_no_identifier(stand: Stand) -> None:
    credential = stand.sandbox.account.add_list("/byok", add_key(stand))
    reject(stand, "GET", "/byok/*", 400)
    body = json.dumps({"error": {"code": 403, "message": f"No access to {credential}"}})
    path = "/api/v1/guardrails/policies/budget"
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, path=path, status=403, body=body))
    report = json.dumps(selftest(stand, code=1))
    assert "list budget policies (GET /guardrails/policies/budget)" in report
    assert "No access to ***" in report
    assert "(GET /byok/***)" in report
    assert credential not in report


@pytest.mark.table
@pytest.mark.parametrize("in_use", [False, True])
def test_unreadable_policies_fail_only_if_keys_have_them(stand: Stand, in_use: bool) -> None:
    if in_use:
        stand.sandbox.account.add_policy("moderation", add_key(stand))
    reject(stand, "GET", "/guardrails/policies/assignments/*", 400)
    report = selftest(stand, code=int(in_use))
    assert "policy_assignment" in checks_with(report, "fail" if in_use else "skipped")


@pytest.mark.table
@pytest.mark.parametrize("tags", [[{"key": "team", "value": "search"}], []])
def test_only_the_tags_of_an_existing_key_are_sent(stand: Stand, tags) -> None:
    add_key(stand, tags=tags)
    assert "replacement_key" in checks_with(selftest(stand), "pass")
    assert [tag for key in throwaway_keys(stand) for tag in key.get("tags") or ()] == tags


@pytest.mark.slow
def test_rejected_tags_of_an_existing_key_are_a_failure(stand: Stand, monkeypatch) -> None:
    add_key(stand, tags=[{"key": "team"}])
    after_call(monkeypatch, "create_key", 5, lambda: reject(stand, "POST", "/keys", 400, count=1))
    assert "replacement_key" in checks_with(selftest(stand, code=1), "fail")


@pytest.mark.organization
def test_required_tags_come_from_a_target_of_the_tested_workspace(stand: Stand) -> None:
    account = stand.sandbox.account
    account.required_tag_keys = {"team"}
    printed = output(stand, "selftest", "--yes", code=1)
    assert "`key.tags`" in printed
    assert "access level" not in printed
    assert "Please report" not in printed
    other = account.add_workspace("Other", "other")
    targets = "".join(
        f'[[target]]\nname = "{name}"\nsecret = "secret/{name}"\nkey = {{ {key} }}\n'
        for name, key in {
            "elsewhere": f'workspace_id = "{other}", tags = {{ team = "other" }}',
            "untagged": "",
            "here": 'tags = { team = "search" }',
        }.items()
    )
    stand.write(more=targets)
    assert stand.call("selftest", "--yes").exit_code == 0
    assert {json.dumps(key["tags"]) for key in throwaway_keys(stand)} == {
        '[{"key": "team", "value": "search"}]'
    }


def test_differences_that_a_rotation_tolerates_fail_no_check(stand: Stand) -> None:
    deviations = stand.sandbox.account.deviations
    deviations.limit_rounded_up_to_decimals = 9
    deviations.new_key_read_lag_seconds = deviations.new_key_auth_lag_seconds = 3
    for path in (
        "/guardrails/*",
        "/byok",
        "/observability/*",
        "/workspaces*",
        "/credits",
        "/activity",
        "/organization/members",
    ):
        reject(stand, "GET", path, 403)
    assert set(READ_CHECKS) <= checks_with(selftest(stand), "skipped")


@pytest.mark.parametrize("existence_first", [False, True])
def test_a_read_only_key_fails_and_shows_whether_check_would_notice(stand: Stand, existence_first):
    stand.sandbox.account.access = "Read only"
    stand.sandbox.account.deviations.existence_checked_before_permission = existence_first
    report = selftest(stand, code=1)
    assert checks_with(report, "fail") - {"permission_probe"} == {"create_key"}
    assert "permission_probe" in checks_with(report, "fail" if existence_first else "pass")
    assert checks_with(report, "pass") <= {
        "management_key_lookup",
        "error_format",
        "permission_probe",
        "grants",
        *(READ_CHECKS.keys() - {"policy_listing", "budgets"}),
    }


@pytest.mark.organization
@pytest.mark.parametrize("has_members_key", [False, True])
def test_a_custom_key_gets_a_warning_if_a_member_has_a_key(stand: Stand, has_members_key) -> None:
    account = stand.sandbox.account
    account._keys[key_hash(stand.sandbox.management_key)].creator_user_id = "user_ann"
    add_key(stand, **({"creator_user_id": "user_bob"} if has_members_key else {}))
    account.access = documented_grants()
    printed = output(stand, "selftest", "--yes")
    assert ("access level Read/write" in printed) is has_members_key
    assert ("`rotator check` names" in printed) is has_members_key


@pytest.mark.organization
@pytest.mark.parametrize("is_custom", [False, True])
def test_the_advised_opt_out_ends_the_failure_for_a_creator(stand: Stand, is_custom) -> None:
    account = stand.sandbox.account
    adopt(stand, creator_user_id="user_ann")
    stand.write(["other", "app"])
    stand.path.write_text(f"{stand.path.read_text()}key.inherit_creator = false\n")
    if is_custom:
        account.access = documented_grants()
    else:
        account.deviations.creator_refused = True
    assert "key_creator" in checks_with(selftest(stand), "skipped")


@pytest.mark.table
@pytest.mark.parametrize(
    ("access", "named"),
    [
        (custom(without=["Billing", "Analytics"]), "Billing"),
        (custom(read_only=["Guardrails"]), "Guardrails (Read & Write)"),
        (
            custom(read_only=["BYOK provider keys", "Broadcast destinations"]),
            "BYOK provider keys (Read & Write)",
        ),
        pytest.param(
            custom(without=["Organization members"]),
            "Organization members",
            marks=pytest.mark.organization,
        ),
    ],
)
def test_the_grants_that_the_account_needs_and_lacks_are_named(stand: Stand, access, named) -> None:
    stand.sandbox.account.add_list("/byok", add_key(stand))
    stand.sandbox.account.access = access
    result = stand.call("selftest", "--yes")
    assert result.exit_code == 0, result.output
    assert f"lacks these grants: {named}. " in " ".join(result.stderr.split())


@pytest.mark.organization
def test_a_refusal_of_the_members_in_other_words_than_the_published_fails(stand: Stand) -> None:
    reject(stand, "GET", "/organization/members", 403)
    assert checks_with(selftest(stand, code=1), "fail") == {"grants"}


def test_a_key_that_is_created_without_its_limit_is_the_last_one(stand: Stand, monkeypatch) -> None:
    monkeypatch.setattr(stand.sandbox.account, "_stored_limit", lambda limit: None)
    assert checks_with(selftest(stand, code=1), "fail") == {"create_key"}
    assert [key["deleted"] for key in throwaway_keys(stand)] == [True]


def test_a_delete_without_effect_fails_and_the_key_is_deleted_again(stand: Stand) -> None:
    body = '{"deleted": true}'
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, method="DELETE", status=200, body=body))
    report = selftest(stand, code=1)
    assert checks_with(report, "fail") == {"delete_propagation", "deleted_key_not_found"}
    assert remaining(stand) == []


def test_a_rate_limit_is_waited_for_and_reported(stand: Stand) -> None:
    stand.sandbox.faults.add(Fault(kind=FaultKind.RATE_LIMIT, method="POST", retry_after=7))
    report = selftest(stand, code=1)
    assert checks_with(report, "fail") == {"rate_limits"}
    assert report["complete"]
    assert "retry-after: 7" in report["rate_limit_headers"]


def test_a_failure_is_printed_with_its_impact(stand: Stand) -> None:
    stand.sandbox.account.deviations.opaque_hashes = True
    printed = stand.call("selftest", "--yes").stdout
    assert re.search(
        rf"^FAIL +key_hash .+\n +{re.escape(SelftestCheck.KEY_HASH.impact)}$", printed, re.MULTILINE
    )


def test_a_model_call_that_fails_for_another_reason_proves_nothing(stand: Stand) -> None:
    fault = Fault(kind=FaultKind.ERROR, path="*/completions", status=402, count=None)
    stand.sandbox.faults.add(fault)
    report = selftest(stand, *FREE, *PAID, code=1)
    assert {"last_used_at", "zero_limit_blocks"} <= checks_with(report, "skipped")
    assert not report["complete"]


# --- no key is left behind -----------------------------------------------------------------------


@pytest.mark.parametrize("kind", [FaultKind.CUT, FaultKind.TRUNCATE, FaultKind.ERROR])
def test_a_key_is_deleted_although_its_response_was_lost_and_its_name_changed(
    stand: Stand, monkeypatch, kind: FaultKind
) -> None:
    deviations = stand.sandbox.account.deviations
    deviations.name_truncated_to, deviations.name_punctuation_replaced = 45, True
    fault = Fault(kind=kind, method="POST", path=KEYS, effect=True, status=502)
    after_call(monkeypatch, "create_key", 1, lambda: stand.sandbox.faults.add(fault))
    of_another_run = add_key(stand, name="rotator-selftest-0123456789abcdef-02-name")
    report = json.loads(stand.call("selftest", "--yes", "--json").stdout)
    assert "long_name" in checks_with(report, "skipped")
    assert (report["complete"], report["leftover_keys"]) == (False, [])
    assert [key["hash"] for key in remaining(stand)] == [of_another_run]


@pytest.mark.parametrize("lost", [False, True])
def test_a_key_that_shows_late_is_deleted_when_it_does(stand: Stand, lost: bool) -> None:
    stand.sandbox.account.deviations.new_key_read_lag_seconds = 45
    if lost:
        stand.sandbox.faults.add(Fault(kind=FaultKind.TRUNCATE, method="POST"))
    report = selftest(stand, code=1)
    assert checks_with(report, "fail") == (set() if lost else {"new_key_visible"})
    assert [key["deleted"] for key in throwaway_keys(stand)] == [True]


def test_a_lost_create_is_not_repeated_and_its_key_is_named_if_not_found(stand: Stand) -> None:
    stand.sandbox.faults.add(Fault(kind=FaultKind.CUT, method="POST"))
    (leftover,) = selftest(stand, code=1)["leftover_keys"]
    assert leftover["hash"] is None
    assert stand.sandbox.calls.count("openrouter", "POST") == 1


def test_a_delete_whose_response_was_lost_is_confirmed(stand: Stand, monkeypatch) -> None:
    fault = Fault(kind=FaultKind.CUT, method="DELETE", effect=True)
    after_call(monkeypatch, "delete_key", 1, lambda: stand.sandbox.faults.add(fault))
    assert selftest(stand)["leftover_keys"] == []


@pytest.mark.parametrize(("kind", "status"), [(FaultKind.ERROR, 503), (FaultKind.HTML, 404)])
def test_keys_that_cannot_be_deleted_are_named(stand: Stand, monkeypatch, kind, status) -> None:
    fault = Fault(kind=kind, method="DELETE", status=status, count=None)
    after_call(monkeypatch, "delete_key", 1, lambda: stand.sandbox.faults.add(fault))
    leftovers = selftest(stand, code=3)["leftover_keys"]
    assert {key["hash"] for key in leftovers} == {key["hash"] for key in remaining(stand)}
    assert len(leftovers) == 6


@pytest.mark.organization
def test_retries_never_use_up_the_writes_for_the_cleanup(stand: Stand, monkeypatch) -> None:
    for number in range(4):
        add_key(stand, creator_user_id=f"user_{number}")
    update, faults = OpenRouterProbe.update_key, stand.sandbox.faults
    attempts = iter(range(1, 1000))

    def failing_twice(*args):
        if next(attempts) % 3:
            faults.add(Fault(kind=FaultKind.ERROR, method="PATCH", status=503))
        return update(*args)

    monkeypatch.setattr(OpenRouterProbe, "update_key", failing_twice)
    report = selftest(stand, code=1)
    assert any("budget of 30 writes" in check["detail"] for check in report["checks"])
    assert (checks_with(report, "fail"), remaining(stand)) == (set(), [])


def test_an_outage_skips_checks_and_fails_none(stand: Stand, monkeypatch) -> None:
    fault = Fault(kind=FaultKind.HTML, method="GET", status=403, count=None)
    after_call(monkeypatch, "create_key", 2, lambda: stand.sandbox.faults.add(fault))
    report = selftest(stand, code=1)
    assert (checks_with(report, "fail"), report["complete"], remaining(stand)) == (set(), False, [])


@pytest.mark.parametrize(
    ("number", "method", "call"),
    [(signal.SIGINT, "create_key", 1), (signal.SIGTERM, "create_key", 4), (signal.SIGINT, "delete_key", 1)],
)  # fmt: skip
def test_a_signal_ends_the_test_and_its_keys_are_deleted(stand, monkeypatch, number, method, call):
    after_call(monkeypatch, method, call, lambda: signal.raise_signal(number))
    report = selftest(stand, code=1)
    assert (report["interrupted"], checks_with(report, "fail")) == (True, set())
    assert "rate_limits" in checks_with(report, "skipped")
    assert report["keys_created"] == (call if method == "create_key" else 6)
    assert remaining(stand) == []


def test_keys_are_deleted_after_an_unexpected_exception(stand: Stand, monkeypatch) -> None:
    after_call(monkeypatch, "create_key", 3, lambda: 1 / 0)
    assert isinstance(stand.call("selftest", "--yes").exception, ZeroDivisionError)
    assert [key["deleted"] for key in throwaway_keys(stand)] == [True] * 3


# --- the command line ----------------------------------------------------------------------------


def without_configuration(stand: Stand, *words: str, given: str | None = None):
    environment = {
        "ROTATOR_CONFIG": None,
        "OPENROUTER_MANAGEMENT_KEY": stand.sandbox.management_key,
    }
    arguments = ["selftest", "--base-url", stand.sandbox.openrouter_url, *words]
    with pytest.MonkeyPatch.context() as patch:
        # The machine's own configuration must not be found.
        patch.setattr(standalone, "os", NoFiles)
        return run_cli(*arguments, stdin=given, env=environment)


class NoFiles:
    environ, R_OK, F_OK = os.environ, os.R_OK, os.F_OK
    access = staticmethod(lambda path, mode: False)


@pytest.mark.parametrize(("terminal", "given", "code"), [(True, "y\n", 0), (True, "\n", 1), (False, "y\n", 2)])  # fmt: skip
def test_selftest_describes_its_actions_and_asks_for_confirmation(
    stand: Stand, monkeypatch, terminal, given, code
):
    monkeypatch.setattr(os, "isatty", lambda number: terminal)
    result = without_configuration(stand, given=given)
    assert result.exit_code == code, result.output
    assert "will create a few keys named rotator-selftest-" in result.stderr
    assert bool(stand.sandbox.calls.last()) is (code == 0)


@pytest.mark.table
@pytest.mark.parametrize(
    "words",
    [
        ("--free-model", "sandbox/echo"),
        ("--paid-model", "sandbox/echo:free"),
        ("--other-workspace-key", f"sk-or-v1-{'1' * 64}"),
        ("--workspace", "default"),
        ("--base-url", "http://127.0.0.1:1/api/v1"),
    ],
)
def test_bad_input_is_rejected_before_any_call(stand: Stand, words) -> None:
    result = stand.call("selftest", "--yes", *words)
    assert result.exit_code == 2
    assert words[0] in result.stderr
    assert "1" * 64 not in result.output
    assert stand.sandbox.calls.last() == []


def test_an_invalid_management_key_is_not_a_false_assumption(stand: Stand) -> None:
    result = stand.call("selftest", "--yes", STAND_MANAGEMENT_KEY="sk-or-mgmt-unknown")
    assert (result.exit_code, result.stdout, writes(stand)) == (3, "", 0)
    assert "use a valid management key" in result.stderr


def test_another_workspace_can_be_named(stand: Stand) -> None:
    account = stand.sandbox.account
    workspace = account.add_workspace("Other", "other")
    account.delete_workspace(account.default_workspace)
    assert "--workspace" in stand.call("selftest", "--yes").stderr
    selftest(stand, "--workspace", workspace)
    assert {key["workspace_id"] for key in throwaway_keys(stand)} == {workspace}


def test_the_configured_proxy_and_authority_are_used_and_vault_is_not_needed(stand: Stand) -> None:
    stand.sandbox.vault.sealed = True
    stand.environment["STAND_VAULT_TOKEN"] = None
    with Tls(stand.sandbox.openrouter_url) as server:
        port = int(server.host_and_port.rpartition(":")[2])
        stand.write(openrouter=f"https://{server.host_and_port}/api/v1")
        with Proxy(("127.0.0.1", port)) as proxy:
            table = f'[openrouter]\nca_cert = "{CERTIFICATE}"\nproxy = {{ env = "PROXY" }}\n'
            stand.path.write_text(stand.path.read_text().replace("[openrouter]\n", table))
            stand.environment["PROXY"] = f"http://me:wrong@{proxy.host_and_port}"
            assert "the proxy returned HTTP 407" in stand.call("selftest", "--yes").stderr
            stand.environment["PROXY"] = f"http://me:p%40ss@{proxy.host_and_port}"
            selftest(stand)


def test_a_management_key_in_vault_is_read_only_at_the_start(stand: Stand, monkeypatch) -> None:
    vault = stand.sandbox.vault
    vault.write("admin/openrouter", {"key": stand.sandbox.management_key})
    stand.write(management_key='{ vault = "secret/admin/openrouter#key" }')
    after_call(monkeypatch, "create_key", 1, lambda: setattr(vault, "sealed", True))
    selftest(stand)
    result = stand.call("selftest", "--yes")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "sealed" in result.stderr


# --- the documentation ---------------------------------------------------------------------------


def test_the_docs_list_every_check() -> None:
    table = part("contributing/selftest-checks.md", "| id | passes if |")
    assert first_column(table) == set(SelftestCheck)


def documented_commands() -> list[str]:
    quickstart = part("docs/quickstart.md", "## Run the self-test\n", "\n## ")
    samples = FENCE.findall(quickstart + (ROOT / "docs/selftest.md").read_text())
    lines = (
        line.partition("#")[0].strip() for _, sample in samples for line in sample.splitlines()
    )
    return list(dict.fromkeys(lines))


@pytest.mark.table
@pytest.mark.parametrize("line", documented_commands())
def test_each_documented_command_passes(stand: Stand, monkeypatch, line: str) -> None:
    monkeypatch.chdir(stand.folder)
    (stand.folder / "management-key").write_text(stand.sandbox.management_key)
    values = {
        "FREE_MODEL": FREE[1],
        "PAID_MODEL": PAID[1],
        "HASH": add_key_in_other_workspace(stand),
    }
    line = re.sub(r"\$(\w+)", lambda variable: values[variable[1]], line.partition(">")[0])
    program, command, *words = shlex.split(line)
    assert (program, command) == ("rotator", "selftest")
    monkeypatch.setattr(os, "isatty", lambda number: True)
    result = without_configuration(stand, *words, given="y\n")
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize("organization_id", [None])
def test_a_personal_account_of_unknown_type_needs_no_creator(stand: Stand) -> None:
    stand.sandbox.account.deviations.organization_id_missing = True
    assert "key_creator" in checks_with(selftest(stand), "skipped")


# --- a restricted account ------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("route", "status", "options", "warns"),
    [
        ("guardrails", 403, (), True),
        ("guardrails", 403, ("--json",), True),
        ("guardrails", 404, (), False),
        ("byok", 403, (), False),
    ],
)
def test_only_forbidden_guardrails_are_a_warning(stand, route, status, options, warns):
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, path=f"*/{route}*", status=status, count=None)
    )
    result = stand.call("selftest", "--yes", *options)
    assert result.exit_code == 0, result.output
    for phrase in ("rotations will fail", "may not read guardrails", 'key.guardrail = "none"'):
        assert (phrase in result.stderr) is warns


@pytest.mark.slow
def test_polling_the_revoked_keys_trips_no_limit_of_60_lookups_a_minute(stand):
    stand.sandbox.account.deviations = measured_profile()
    stand.sandbox.account.calls_per_minute = {"GET /key": 60}
    passed = checks_with(selftest(stand), "pass")
    assert {"disable_propagation", "delete_propagation", "rate_limits"} <= passed
