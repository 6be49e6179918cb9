"""The records of key ages need no new Vault policy, and 0.7.0 works beside them."""

from __future__ import annotations

import re

import pytest

from tests.compatibility.stages import Program


@pytest.mark.slow
def test_the_release_before_the_records_permits_and_tolerates_them(stand, released):
    earlier = Program(stand, released(7))
    policy = earlier.run("vault-policy").stdout
    rules = re.findall(r'^path "(.+)" \{ capabilities = \[(.+)\] \}$', policy, re.MULTILINE)
    stand.sandbox.vault.add_policy(
        "old", {path: set(re.findall(r"\w+", names)) for path, names in rules}
    )
    stand.environment["STAND_VAULT_TOKEN"] = stand.sandbox.vault.add_token(("old",))
    assert stand.call("run", "--once").exit_code == 0

    earlier.do("rotate billing-api")
    earlier.do("history", "audit verify")
    report = stand.document("keys", "--older-than", "90d", "--since", "1d", code=3)["compliance"]
    assert report["first_record_at"] is not None
