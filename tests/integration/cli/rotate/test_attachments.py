"""How commands report a key's attachments, such as guardrails and allowlists."""

from collections import Counter

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter import ALLOWLIST_FIELDS
from tests.support.scenarios.access import custom
from tests.support.stand import Stand


@pytest.mark.slow
def test_status_shows_attachments_and_check_reports_a_full_allowlist(stand: Stand) -> None:
    account, owner = stand.sandbox.account, f"Bearer {stand.sandbox.management_key}"
    stand.write(["app"])
    assert stand.call("rotate", "app").exit_code == 0
    served = account.list_keys(owner, {})["data"][0]["hash"]
    guardrail, provider_key = account.add_guardrail(served), account.add_list("/byok", served)
    assert stand.call("rotate", "app").exit_code == 0
    output = stand.call("status", "app").output
    assert guardrail in output
    assert provider_key in output

    undone = {ALLOWLIST_FIELDS["/byok"]: [served]}
    account.change_list("/byok", owner, provider_key, undone)
    output = " ".join(stand.call("check").output.split())
    assert "may be missing its guardrail, a policy or an allowlist entry" in output

    others = [account.create_key(owner, {"name": "x"})["data"]["hash"] for _ in range(100)]
    full = account.add_list("/byok", *others)
    account.log_selected_keys(account.add_workspace("Research", "research"))
    output = " ".join(stand.call("check").output.split())
    assert f"{full} is full" in output
    assert "workspace Research logs input and output of selected keys only" in output
    account.access = custom(without=["BYOK provider keys", "Broadcast destinations"])
    for command in ("check", "status"):
        assert "lacks a permission" in " ".join(stand.call(command).output.split())


@pytest.mark.slow
def test_plan_shows_the_next_keys_attachments_and_those_it_cannot_look_up(stand: Stand) -> None:
    account, owner = stand.sandbox.account, f"Bearer {stand.sandbox.management_key}"
    response = account.create_key(owner, {"name": "by hand"})
    stand.put(response["key"], "app")
    guardrail = account.add_guardrail(response["data"]["hash"])
    provider_key = account.add_list("/byok", response["data"]["hash"])
    stand.write(["app", "without"])
    expected = f"app: the next key gets the guardrail {guardrail}, the provider key {provider_key}"
    attachments = [
        {"kind": "guardrail", "id": guardrail},
        {"kind": "provider_key", "id": provider_key},
    ]
    for _ in ("new to rotator", "known"):
        assert expected in " ".join(stand.call("plan").output.split())
        document = stand.document("plan")
        assert {target["name"]: target["next_has"] for target in document["targets"]} == {
            "app": attachments,
            "without": [],
        }
        stand.call("rotate", "app")

    account.access = custom(without=["BYOK provider keys"])
    document = stand.document("plan")
    assert "lacks a permission" in document["attached_error"]
    assert document["targets"][1]["next_has"] == attachments, (
        "no key is made without the provider key"
    )
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, path="*/guardrails/*", count=None))
    document = stand.document("plan")
    assert "Failed to look up" in document["attached_error"]


@pytest.mark.slow
def test_status_reports_attachments_missing_after_a_leak_until_they_are_restored(
    stand: Stand,
) -> None:
    account, owner = stand.sandbox.account, f"Bearer {stand.sandbox.management_key}"
    stand.write(["app"])
    stand.call("rotate", "app")
    guardrail = account.add_guardrail(account.list_keys(owner, {})["data"][0]["hash"])
    stand.call("rotate", "app")
    broken = Fault(kind=FaultKind.ERROR, path="*/guardrails/*", count=None)
    stand.sandbox.faults.add(broken)
    stand.call("rotate", "app", "--compromised", "--yes")
    assert f"possibly not yet to the guardrail {guardrail}" in stand.call("status", "app").output
    assert "may be missing its guardrail" in " ".join(stand.call("check").output.split())
    stand.sandbox.faults.clear()
    stand.call("run", "--once")
    output = stand.call("status", "app").output
    assert f"  to the guardrail {guardrail}" in output
    assert "keeps trying" not in output


def test_check_reads_each_attachment_listing_once(stand: Stand) -> None:
    stand.write(["app"], timeout="60s", claim_timeout="4m")  # a call that times out is repeated
    assert stand.call("rotate", "app").exit_code == 0
    stand.sandbox.calls.reset()
    stand.call("check", "app")
    read = Counter(call.path for call in stand.sandbox.calls.last() if call.api != "vault")
    assert {read[f"/api/v1{path}"] for path in ALLOWLIST_FIELDS} == {1}


def test_rotate_makes_no_second_key_for_a_guardrail_that_does_not_exist(stand: Stand) -> None:
    wrong = "2c5b0b8e-7d3c-4f0e-9a51-6d1f5a0c7e42"
    stand.write(["app"])
    stand.path.write_text(f'{stand.path.read_text()}key = {{ guardrail = "{wrong}" }}\n')
    result = stand.call("rotate", "app")
    assert result.exit_code == 1
    assert wrong in result.output
    assert len(stand.issued()) == 1
    assert f"no key has the guardrail: {wrong}" in " ".join(stand.call("check").output.split())
