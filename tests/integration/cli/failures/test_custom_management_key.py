"""What `check` and a rotation do with a Custom management key."""

from datetime import timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.scenarios.access import custom, documented_grants
from tests.support.scenarios.policies import EMERGENCY, adopt, newest, output

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_sleep")]

MEMBERS = "Organization members"
GRANTS = documented_grants()
REDUCED = {
    **{f"no {name}": (name, None) for name in GRANTS},
    **{f"{name} read only": (name, "Read Only") for name in GRANTS if "Write" in GRANTS[name]},
}


def restricted_key(stand):
    account, old = stand.sandbox.account, adopt(stand)
    account.add_guardrail(old)
    account.add_list("/byok", old)
    account.add_list("/observability/destinations", old)
    output(stand, "run", "--once")


@pytest.mark.organization
@pytest.mark.parametrize(("resource", "left"), REDUCED.values(), ids=REDUCED)
def test_check_names_each_grant_of_the_manual_that_is_missing(stand, resource, left):
    restricted_key(stand)
    reduced = {name: grant for name, grant in (GRANTS | {resource: left}).items() if grant}
    stand.sandbox.account.access = reduced
    result = stand.call("check")
    printed = " ".join(result.output.split())
    assert [name for name in GRANTS if name in printed] == [resource], printed
    assert "rejected" not in printed
    stops_rotation = left is not None or resource in {"API keys", "Guardrails", MEMBERS}
    assert bool(result.exit_code) is stops_rotation


@pytest.mark.parametrize("_", [None, pytest.param("org", marks=pytest.mark.organization)])
def test_no_grant_that_the_manual_omits_is_needed(stand, _):
    stand.sandbox.account.access = GRANTS
    restricted_key(stand)
    stand.sandbox.account.add_policy("budget", stand.served("app"))
    commands = ("rotate app", "run --once", "check --strict", "status", "keys", "spend --by model")
    for command in commands:
        printed = output(stand, *command.split())
        assert "Read/write" not in printed
        assert "permission" not in printed


def test_reading_allowlists_suffices_for_keys_that_are_on_none(stand):
    stand.sandbox.account.access = documented_grants(uses_allowlists=False)
    adopt(stand)
    for command in ("run --once", "check --strict", "rotate app"):
        assert "Read/write" not in output(stand, *command.split())


def test_reading_guardrails_is_only_a_warning_while_no_key_has_one(stand):
    stand.sandbox.account.access = custom(read_only=["Guardrails"])
    adopt(stand)
    output(stand, "run", "--once")
    assert "Guardrails (Read & Write)" in output(stand, "check")
    stand.path.write_text(f'{stand.path.read_text()}key.guardrail = "none"\n')
    assert "Guardrails" not in output(stand, "check", "--strict")


def test_check_finds_an_allowlist_in_another_workspace(stand):
    account = stand.sandbox.account
    workspace = account.add_workspace("Other", "other")
    account.add_list("/byok", adopt(stand, workspace_id=workspace), workspace=workspace)
    account.access = documented_grants(uses_allowlists=False)
    output(stand, "run", "--once")
    assert "BYOK provider keys (Read & Write)" in output(stand, "check", code=1)


def test_a_key_without_billing_is_known_to_be_custom_and_cannot_keep_an_external_user(stand):
    adopt(stand, external={"user": "c-7"})
    stand.path.write_text(f"{stand.path.read_text()}key.inherit_creator = false\n")
    stand.sandbox.account.access = custom(without=["Billing"])
    output(stand, "run", "--once")
    assert "old key's external user" in output(stand, "check", code=1)
    assert "access level Read/write" in output(stand, "rotate", "app", code=1)


def test_check_says_if_an_outage_kept_it_from_checking_the_grants(stand):
    output(stand, "run", "--once")
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, path="*/members", count=None))
    assert "not checked" in output(stand, "check", "--strict")


# --- creators ------------------------------------------------------------------------------------

CUSTOM_KEYS = pytest.mark.parametrize(
    "without",
    [[], [MEMBERS], ["Billing"], [MEMBERS, "Billing"]],
    ids=lambda without: " and ".join(without) or "nothing",
)


@pytest.mark.organization
@CUSTOM_KEYS
@pytest.mark.parametrize("own_lookup_needs_no_grant", [False, True])
def test_a_members_key_is_rotated_only_after_the_opt_out(stand, without, own_lookup_needs_no_grant):
    stand.sandbox.account.access = custom(without=["Analytics", *without])
    stand.sandbox.account.deviations.own_lookup_needs_no_grant = own_lookup_needs_no_grant
    old = adopt(stand, creator_user_id="user_ann")
    assert "routine rotations of app fail" in output(stand, "check", code=1)
    output(stand, "run", "--once")
    assert "access level Read/write" in output(stand, "check", code=1)
    stand.times.shift += timedelta(days=40)
    output(stand, "run", "--once", code=1)
    printed = output(stand, "rotate", "app", code=1)
    assert "access level Read/write" in printed
    assert "`key.inherit_creator = false`" in printed
    assert list(stand.issued()) == [old]

    stand.path.write_text(f"{stand.path.read_text()}key.inherit_creator = false\n")
    output(stand, "rotate", "app")
    output(stand, "run", "--once")
    output(stand, "check")


@pytest.mark.organization
@pytest.mark.parametrize("may_read_values", [True, False])
@pytest.mark.parametrize("remedy", [None, "Read/write", "opt-out", "no creator"])
def test_check_names_a_members_key_before_the_first_run(stand, may_read_values, remedy):
    account = stand.sandbox.account
    creator = None if remedy == "no creator" else "user_ann"
    old = adopt(stand, creator_user_id=creator, workspace_id=account.add_workspace("B", "b"))
    account.access = "Read/write" if remedy == "Read/write" else GRANTS
    if remedy == "opt-out":
        stand.path.write_text(f"{stand.path.read_text()}key.inherit_creator = false\n")
    if not may_read_values:
        path = "*/secret/data/apps/app"
        stand.sandbox.faults.add(
            Fault(kind=FaultKind.ERROR, api="vault", path=path, status=403, count=None)
        )
    printed = output(stand, "check", code=int(may_read_values and not remedy))
    subject = "app" if may_read_values else f"key {old[:12]}"
    assert (f"rotations of {subject} " in printed) is (remedy is None), printed
    assert ("access level Read/write" in printed) is (remedy is None)


@pytest.mark.organization
def test_a_read_only_key_is_not_advised_to_drop_the_creator(stand):
    adopt(stand, creator_user_id="user_ann")
    stand.sandbox.account.access = "Read only"
    printed = output(stand, "rotate", "app", code=1)
    assert "access level Read/write" in printed
    assert "inherit_creator" not in printed


@pytest.mark.organization
@CUSTOM_KEYS
@pytest.mark.parametrize("is_deleted", [False, True], ids=["leaked", "deleted"])
def test_an_urgent_replacement_proceeds_and_needs_attention(stand, without, is_deleted):
    stand.sandbox.account.access = custom(without=without)
    old = adopt(stand, creator_user_id="user_ann")
    output(stand, "run", "--once")
    if is_deleted:
        stand.sandbox.account.set_deleted(old)
    stand.call(*(("run", "--once") if is_deleted else EMERGENCY))
    assert stand.sandbox.account.works(stand.served("app"))
    assert not stand.sandbox.account.works(old)
    assert "the old key's creator" in output(stand, "status", "app", code=3)
    output(stand, "release", "app")
    output(stand, "rotate", "app")


@pytest.mark.organization
def test_a_creator_that_rotator_passed_on_is_not_dropped_by_a_later_custom_key(stand):
    adopt(stand, creator_user_id="user_ann")
    output(stand, "rotate", "app")
    stand.sandbox.account.access = custom(without=[MEMBERS])
    output(stand, "run", "--once")
    for command in (("check",), ("rotate", "app")):
        assert "access level Read/write" in output(stand, *command, code=1)


@pytest.mark.organization
@CUSTOM_KEYS
def test_a_first_key_and_its_successors_need_no_creator(stand, without):
    stand.sandbox.account.access = custom(without=["Analytics", *without])
    stand.write(["app"])
    for command in (
        "run --once",
        "rotate app",
        "rotate app",
        " ".join(EMERGENCY),
        "check",
        "status",
    ):
        assert "creator" not in output(stand, *command.split())


@pytest.mark.organization
@pytest.mark.parametrize(
    ("kind", "status", "code"),
    [
        (FaultKind.ERROR, 500, 1),
        (FaultKind.ERROR, 429, 1),
        (FaultKind.ERROR, 401, 0),
        (FaultKind.ERROR, 403, 0),
        (FaultKind.ERROR, 404, 0),
        (FaultKind.HTML, 404, 0),
    ],
)
def test_only_an_outage_of_the_members_delays_a_routine_rotation_and_none_a_leak(
    stand, kind, status, code
):
    adopt(stand)
    stand.sandbox.faults.add(Fault(kind=kind, status=status, path="*/members", count=None))
    output(stand, "rotate", "app", code=code)
    assert "creator" not in output(stand, *EMERGENCY)


@pytest.mark.organization
def test_a_visible_creator_needs_no_request_for_the_members(stand):
    adopt(stand, creator_user_id="user_ann")
    output(stand, "rotate", "app")
    assert not stand.sandbox.calls.count("openrouter", "GET", "*/members")


def test_a_personal_account_does_not_wait_for_the_members(stand):
    stand.sandbox.account.deviations.creator_hidden = True
    adopt(stand)
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, status=500, path="*/members", count=None))
    output(stand, "rotate", "app")


@pytest.mark.parametrize(
    "deviation",
    [None, "own_lookup_needs_no_grant", "account_type_checked_before_grant", "creator_hidden"],
)
def test_a_personal_account_without_billing_keeps_rotating(stand, deviation):
    account = stand.sandbox.account
    account.access = custom(without=["Billing", "Analytics"])
    if deviation:
        setattr(account.deviations, deviation, True)
    adopt(stand)
    output(stand, "check")
    output(stand, "run", "--once")
    checked = output(stand, "check")
    assert "rejected" not in checked
    assert MEMBERS not in checked
    output(stand, "rotate", "app")
    output(stand, *EMERGENCY)
    account.set_deleted(deleted := stand.served("app"))
    stand.call("run", "--once")
    assert stand.served("app") != deleted
    stand.sandbox.vault.write("apps/app", {"other": "field"})
    stand.call("run", "--once")
    assert account.works(stand.served("app"))
    assert "creator" not in output(stand, "status", "app")


@pytest.mark.organization
@pytest.mark.parametrize("creator", ["user_ann", None])
def test_a_workspaces_read_write_key_keeps_rotating(stand, creator):
    account = stand.sandbox.account
    adopt(stand, creator_user_id=creator)
    account.only_workspace = account.default_workspace
    output(stand, "run", "--once")
    output(stand, "check")
    output(stand, "rotate", "app")
    assert newest(stand)["creator_user_id"] == creator


@pytest.mark.organization
@pytest.mark.parametrize("names_grant", [False, True])
def test_a_workspaces_custom_key_rotates_only_after_the_opt_out(stand, names_grant):
    account = stand.sandbox.account
    old = adopt(stand, creator_user_id="user_ann")
    account.access, account.only_workspace = custom(), account.default_workspace
    account.deviations.grant_checked_before_scope = names_grant
    stand.call("run", "--once")
    assert "cannot see a key's creator" in output(stand, "check", code=1)
    assert "access level Read/write" in output(stand, "rotate", "app", code=1)
    assert stand.served("app") == old
    stand.path.write_text(f"{stand.path.read_text()}key.inherit_creator = false\n")
    output(stand, "rotate", "app")


@pytest.mark.organization
def test_a_workspaces_custom_key_replaces_a_leaked_key_and_reports_the_creator(stand):
    account = stand.sandbox.account
    old = adopt(stand, creator_user_id="user_ann")
    account.access, account.only_workspace = custom(), account.default_workspace
    assert "creator" in stand.call(*EMERGENCY).output
    assert not account.works(old)
    assert account.works(stand.served("app"))


def test_a_workspaces_custom_key_keeps_rotating_on_a_personal_account(stand):
    account = stand.sandbox.account
    adopt(stand)
    account.access, account.only_workspace = custom(), account.default_workspace
    for command in ("run --once", "check", "rotate app"):
        output(stand, *command.split())
