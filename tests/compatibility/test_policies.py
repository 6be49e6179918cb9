"""Earlier releases replace a key whose ledger has policies, tags or notes about restrictions."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program
from tests.support.scenarios.policies import EMERGENCY, TAGS, adopt, newest, output
from tests.support.stand import Stand


@pytest.mark.slow
def test_0_4_1_replaces_a_leaked_key_and_this_version_restores_its_policy(
    stand: Stand, released: Callable[[str], Path]
) -> None:
    account, first = stand.sandbox.account, adopt(stand, tags=TAGS)
    account.add_guardrail(first)
    policy = account.add_policy("budget", first)
    output(stand, "rotate", "app")
    leaked = newest(stand)["hash"]

    result = Program(stand, released("0.4.1")).run("rotate", "app", "--compromised", "--yes")

    assert result.returncode == 0, result.stderr
    assert not account.works(leaked)
    replacement = newest(stand)["hash"]
    assert account.works(replacement)
    output(stand, "run", "--once")
    assert account.policies_of(replacement) == {"budget": policy}


@pytest.mark.slow
def test_the_previous_release_rotates_a_target_with_a_note_about_a_restriction(stand, released):
    account, first = stand.sandbox.account, adopt(stand)
    account.opt_out(account.add_policy("budget", default=True), first)
    output(stand, *EMERGENCY)
    output(stand, "status", code=3)
    second = stand.served("app")

    previous = Program(stand, released(PREVIOUS))
    previous.do("rotate app")
    assert "`rotator release app`" in " ".join(previous.run("status").stdout.split())
    previous.do("history")

    assert stand.served("app") != second
    assert account.works(stand.served("app"))
    assert "`rotator release app`" in output(stand, "status", code=3)
