"""The records of key ages need no new Vault policy, and the previous release preserves them."""

import re

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program


@pytest.mark.slow
@pytest.mark.full
def test_the_records_are_written_under_an_older_policy_and_survive_a_downgrade(stand, released):
    policy = Program(stand, released("0.7.0")).run("vault-policy").stdout
    rules = re.findall(r'^path "(.+)" \{ capabilities = \[(.+)\] \}$', policy, re.MULTILINE)
    stand.sandbox.vault.add_policy(
        "old", {path: set(re.findall(r"\w+", names)) for path, names in rules}
    )
    stand.environment["STAND_VAULT_TOKEN"] = stand.sandbox.vault.add_token(("old",))
    assert stand.call("run", "--once").exit_code == 0

    previous = Program(stand, released(PREVIOUS))
    previous.do("rotate billing-api")
    previous.do("history", "audit verify")
    report = stand.document("keys", "--older-than", "90d", "--since", "1d", code=3)["compliance"]
    assert report["first_record_at"] is not None
