"""A management key that is limited to one workspace, or is read-only."""

import pytest

from tests.integration.cli.leaked.harness import hashed, leaked, works
from tests.support.stand import Stand


@pytest.fixture
def key_in_other_workspace(stand: Stand) -> str:
    """A working key in a workspace that the management key cannot access."""
    account = stand.sandbox.account
    second = account.add_workspace("Research", "research")
    bearer = f"Bearer {stand.sandbox.management_key}"
    key: str = account.create_key(bearer, {"name": "x", "workspace_id": second})["key"]
    account.only_workspace = account.default_workspace
    return key


def test_leaked_stops_visible_keys_and_says_how_to_stop_the_others(
    stand: Stand, key_in_other_workspace: str
) -> None:
    assert stand.call("run", "--once").exit_code == 0
    own = stand.value()
    completed = leaked(stand, f"{key_in_other_workspace}\n{own}", "--yes")
    assert completed.returncode == 3
    assert not works(stand, own)
    assert works(stand, stand.value())
    assert "recently deleted, or it belongs to another account or workspace" in completed.stdout
    assert "with a management key that has access to it" in completed.stderr
    result = leaked(stand, hashed(key_in_other_workspace), "--yes")
    assert "belongs to another workspace or account" in result.stderr
    stand.sandbox.account.only_workspace = None
    assert leaked(stand, key_in_other_workspace, "--yes").returncode == 0
    assert not works(stand, key_in_other_workspace)


def test_a_target_in_an_invisible_workspace_does_not_block_other_targets(
    stand: Stand, key_in_other_workspace: str
) -> None:
    account = stand.sandbox.account
    there = account.all_keys()[-1]["workspace_id"]
    key = f'key = {{ workspace_id = "{there}" }}'
    stand.write(["billing-api", "research"])
    stand.path.write_text(f"{stand.path.read_text()}{key}\n")
    result = stand.call("run", "--once")
    assert result.exit_code != 0
    assert works(stand, stand.value())
    assert "The management key cannot see the target's workspace" in stand.call("status").output
    account.only_workspace = None
    assert stand.call("rotate", "research").exit_code == 0
    assert works(stand, stand.value("research"))


def test_keys_lists_only_the_visible_workspace(stand: Stand, key_in_other_workspace: str) -> None:
    stand.call("run", "--once")
    result = stand.call("keys")
    assert result.exit_code == 0, result.output
    assert "only one workspace is listed" in result.stderr
    assert stand.served()[:12] in result.stdout
    assert hashed(key_in_other_workspace)[:12] not in result.stdout


def test_check_reports_a_read_only_management_key(stand: Stand) -> None:
    stand.call("run", "--once")
    stand.sandbox.account.access = "Read only"
    result = stand.call("check")
    assert result.exit_code == 3, result.output
    assert "it has no permission to change keys" in result.output
    assert "Read/write, or with the grant API keys (Read & Write)" in result.output
