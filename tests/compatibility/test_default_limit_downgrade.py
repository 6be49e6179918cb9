"""The manual's way back to 0.8.0 from the rule for unmanaged keys."""

from __future__ import annotations

import pytest

from tests.support.scenarios.unmanaged import make_key


@pytest.mark.full
def test_0_8_0_works_after_the_rule_has_ended(stand, released):
    key = make_key(stand, "runaway")
    stand.sandbox.account.spend(key, 60)
    stand.call("keys", "limit", "--default", "50", "--over-limit", "disable", "--yes")
    assert stand.issued()[key]["disabled"]
    stand.call("keys", "limit", "--default", "none", "--yes")
    for command in (("run", "--once"), ("audit", "verify")):
        assert stand.run(*command, PYTHONPATH=str(released("0.8.0"))).returncode == 0
    assert (stand.issued()[key]["disabled"], stand.issued()[key]["limit"]) == (False, None)


@pytest.mark.full
def test_0_9_0_keeps_an_exception_whose_name_was_replaced_with_a_hash(stand, released):
    key = make_key(stand, "checkout")
    stand.call("keys", "limit", "--default", "50", "--except", "checkout", "--yes")
    assert stand.run("run", "--once", PYTHONPATH=str(released("0.9.0"))).returncode == 2
    stand.call("keys", "limit", "--remove-exception", "checkout", "--except", key[:12], "--yes")
    other = make_key(stand, "notebook")
    assert stand.run("run", "--once", PYTHONPATH=str(released("0.9.0"))).returncode == 0
    assert [stand.issued()[hash_]["limit"] for hash_ in (key, other)] == [None, 50]
