"""Guardrail policies, tags and other settings of a key, from the command line to OpenRouter's API."""

from collections import Counter
from datetime import timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter import key_hash
from tests.support.notifications import configure_lists
from tests.support.scenarios.access import custom
from tests.support.scenarios.policies import EMERGENCY, TAGS, adopt, newest, output
from tests.support.stand import Stand

pytestmark = pytest.mark.slow


def test_a_new_key_gets_policies_of_every_type_and_tags_despite_a_conflict(stand: Stand) -> None:
    account, old = stand.sandbox.account, adopt(stand, tags=TAGS)
    account.rate_limit_policies_available = True
    account.unknown_response_fields = {"added_later": {"x": 1}}
    types = ("budget", "model_availability", "moderation", "rate_limit")
    policies = {kind: account.add_policy(kind, old) for kind in types}
    assert f"the next key gets the budget policy {policies['budget']}" in output(stand, "plan")
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, status=409, method="PUT", path="*/policies/*")
    )
    output(stand, "rotate", "app")
    new = newest(stand)
    assert (account.policies_of(new["hash"]), new["tags"]) == (policies, TAGS)
    assert f"to the moderation policy {policies['moderation']}" in output(stand, "status", "app")


def test_an_opt_out_is_reported_before_during_and_after_a_rotation(stand: Stand) -> None:
    account, old = stand.sandbox.account, adopt(stand)
    account.opt_out(account.add_policy("budget", default=True), old)
    output(stand, "run", "--once")
    assert "opted out of the default budget policy, but the next key" in output(stand, "check")
    assert "an opt-out from the default budget" in output(stand, "rotate", "app", code=3)
    assert stand.served("app") == old
    assert "an opt-out from the default budget policy" in output(stand, *EMERGENCY)
    assert "but the served key is not" in output(stand, "check")
    assert "`rotator release app`" in output(stand, "status", code=3)
    output(stand, "release", "app")
    output(stand, "status")


def test_an_opt_out_holds_rotate_all_until_the_key_has_a_policy_instead(stand: Stand) -> None:
    account, old = stand.sandbox.account, adopt(stand)
    account.opt_out(account.add_policy("budget", default=True), old)
    assert "assign the key a policy of its own" in output(stand, "rotate", "--all", code=3)
    policy = account.add_policy("budget", old)
    output(stand, "release", "app")
    output(stand, "rotate", "--all")
    assert account.policies_of(newest(stand)["hash"]) == {"budget": policy}


@pytest.mark.parametrize("command", [("rotate", "app"), EMERGENCY])
@pytest.mark.parametrize("others_have_it", [False, True])
def test_a_policy_that_was_removed_from_a_key_does_not_return_with_its_guardrail(
    stand: Stand, command: tuple[str, ...], others_have_it: bool
) -> None:
    account, old = stand.sandbox.account, adopt(stand)
    others = [key_hash(stand.make_key())] if others_have_it else []
    guardrail = account.add_guardrail(old, *others)
    moderation = account.add_policy("moderation", synced_from=guardrail)
    account.unassign_policy(account.add_policy("budget", synced_from=guardrail), old)
    output(stand, *command)
    new = stand.served("app")
    assert account.guardrail_of(new) == guardrail
    assert account.policies_of(new) == {"moderation": moderation}
    assert "budget_policy" in {event.get("of") for event in stand.events()}


def test_a_repair_after_an_emergency_leaves_out_a_removed_policy(
    stand: Stand, instant_sleep
) -> None:
    account, old = stand.sandbox.account, adopt(stand)
    guardrail = account.add_guardrail(old)
    account.unassign_policy(account.add_policy("budget", synced_from=guardrail), old)
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, path="*/guardrails/*", count=None))
    stand.call(*EMERGENCY)
    stand.sandbox.faults.clear()
    stand.times.shift += timedelta(minutes=10)
    output(stand, "run", "--once")
    new = stand.served("app")
    assert new != old
    assert (account.guardrail_of(new), account.policies_of(new)) == (guardrail, {})


def test_a_deleted_key_passes_on_its_allowlist_and_the_rest_is_reported(stand: Stand) -> None:
    account, old = stand.sandbox.account, adopt(stand)
    account.add_guardrail(old)
    account.add_policy("moderation", old)
    provider_key = account.add_list("/byok", old)
    output(stand, "run", "--once")
    account.set_deleted(old)
    assert "it needs: a guardrail, a moderation policy." in output(stand, "run", "--once", code=3)
    assert provider_key in output(stand, "status", "app", code=3)


def test_a_key_that_was_deleted_while_no_ledger_knew_it_may_have_had_a_limit(stand: Stand) -> None:
    stand.sandbox.account.set_deleted(adopt(stand, limit=20))
    assert "whether it needs: a limit." in output(stand, "rotate", "app", "--overwrite-foreign")
    output(stand, "status", code=3)


@pytest.mark.parametrize(("status", "has_policy"), [(401, False), (500, False), (500, True)])
def test_a_failure_of_the_beta_listing_alone_neither_blocks_nor_loses_a_policy(
    stand: Stand, instant_sleep, status: int, has_policy: bool
) -> None:
    account, old = stand.sandbox.account, adopt(stand)
    account.rate_limit_policies_available = has_policy
    policies = {"rate_limit": account.add_policy("rate_limit", old)} if has_policy else {}
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, status=status, path="*/capacity", count=None)
    )
    output(stand, "rotate", "app")
    assert account.policies_of(newest(stand)["hash"]) == policies


@pytest.mark.parametrize("available", [True, False])
def test_a_rotation_without_policies_takes_7_calls_to_vault_and_3_to_openrouter(
    stand: Stand, available: bool
) -> None:
    stand.sandbox.account.policies_available = available

    def calls(names: list[str]) -> Counter[str]:
        stand.write(names)
        output(stand, "rotate", "--all")
        stand.times.shift += timedelta(seconds=5)  # a listing is repeated for keys that are newer
        stand.sandbox.calls.reset()
        output(stand, "rotate", "--all")
        return Counter(call.api for call in stand.sandbox.calls.last())

    first, second = calls(["a"]), calls(["a", "b"])
    assert second - first == {"vault": 7, "openrouter": 3}
    assert first["openrouter"] == 3 + 4 + (4 if available else 1), "the shared reads"


@pytest.mark.parametrize("path", ["*/guardrails/assignments/*", "*/guardrails/policies/*"])
def test_a_firewalls_403_is_not_taken_for_a_missing_permission(stand: Stand, path: str) -> None:
    account, old = stand.sandbox.account, adopt(stand)
    policy = account.add_policy("moderation", old)
    guardrail = account.add_guardrail(old)
    stand.sandbox.faults.add(Fault(kind=FaultKind.HTML, status=403, path=path))
    output(stand, "rotate", "app")
    assert account.policies_of(newest(stand)["hash"]) == {"moderation": policy}
    assert guardrail in output(stand, "status", "app")


def test_a_default_budget_does_not_stop_a_management_key_without_guardrail_permission(
    stand: Stand,
) -> None:
    account = stand.sandbox.account
    adopt(stand)
    account.add_policy("budget", default=True)
    account.access = custom(without=["Guardrails"])
    stand.path.write_text(f'{stand.path.read_text()}key.guardrail = "none"\n')
    output(stand, "rotate", "app")


@pytest.mark.organization
def test_a_rejected_creator_names_the_setting_that_drops_it(stand: Stand) -> None:
    adopt(stand, creator_user_id="user_left")
    stand.sandbox.account.deviations.creator_refused = True
    assert "`key.inherit_creator = false`" in output(stand, "rotate", "app", code=1)
    stand.path.write_text(f"{stand.path.read_text()}key = {{ inherit_creator = false }}\n")
    output(stand, "rotate", "app")
    assert newest(stand)["creator_user_id"] != "user_left"


def test_an_unknown_setting_that_the_new_key_lacks_is_reported_once(stand: Stand) -> None:
    account, owner = stand.sandbox.account, f"Bearer {stand.sandbox.management_key}"
    account.unknown_key_fields = {"allowed_ips": [], "requests": 0}
    for name in ("a", "b"):
        response = account.create_key(owner, {"name": name})
        stand.put(response["key"], name)
        account.set_unknown_setting(response["data"]["hash"], "allowed_ips", ["192.0.2.1"])
        account.set_unknown_setting(response["data"]["hash"], "requests", 17)
    stand.write(["a", "b"])
    output(stand, "run", "--once")
    log = stand.run("--log-level", "warning", "rotate", "--all").stderr
    logged = "".join(line for line in log.splitlines() if '"level"' in line)
    for printed in (logged, output(stand, "check")):
        assert printed.count("allowed_ips") == 1
        assert "192.0.2.1" not in printed
        assert "allowed_ips, requests" not in printed


def test_check_warns_of_a_log_destination_that_filters_by_key_name(stand: Stand) -> None:
    account = stand.sandbox.account
    adopt(stand)
    by_name = account.add_name_filtered_destination("equals", "console")
    by_prefix = account.add_name_filtered_destination("starts_with", "rotator/test/")
    printed = output(stand, "check")
    assert f"changes with every rotation: {by_name}" in printed
    assert by_prefix not in printed


def test_a_personal_accounts_rotation_says_so_if_it_may_read_guardrails_but_not_policies(stand):
    stand.sandbox.account.add_policy("model_availability", adopt(stand), allowed_models=["a/b"])
    stand.sandbox.account.deviations.policies_forbidden = True
    for printed in (output(stand, "rotate", "app"), output(stand, "check")):
        assert "may not read guardrail policies" in printed
        assert 'set `key.guardrail = "none"`' in printed


@pytest.mark.parametrize(
    ("command", "status"), [(("rotate", "app"), 404), (EMERGENCY, 403), (EMERGENCY, 404)]
)
def test_a_replacement_that_proceeds_without_guardrails_warns_only_of_a_missing_permission(
    stand, receiver, command, status
):
    adopt(stand)
    notify = f"\n[notify]\n{configure_lists(stand.folder, to=receiver)}"
    stand.path.write_text(stand.path.read_text() + notify)
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, path="*/guardrails*", status=status, count=None)
    )
    assert ("may not read guardrails" in output(stand, *command)) is (status == 403)
    # The new key may lack a guardrail that rotator could not see.
    assert stand.call("run", "--once").exit_code == (3 if status == 403 else 0)
    assert bool(receiver.messages) is (status == 403)
    assert ("may not read guardrails" in output(stand, *command)) is (status == 403)
