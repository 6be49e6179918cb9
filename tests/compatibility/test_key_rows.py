"""0.9.0 reads the reports that name other keys, permits them, and stores reports beside them."""

from __future__ import annotations

import json
import re
from datetime import timedelta

import pytest

from rotator.core.keys.model import get_limit_period_end
from tests.support.scenarios.spending import read_key_amounts
from tests.support.scenarios.unmanaged import make_key, monitor_unmanaged_keys

pytestmark = pytest.mark.slow

DAY = timedelta(days=1)
TARGET = ("billing-api", "target", 5.0)


@pytest.fixture
def earlier(stand, released):
    """Run a command of 0.9.0 with the stand's clock, and return its output."""

    def run(*words):
        prelude = (
            "from datetime import timedelta\n"
            "from tests.support.clock import shift_system_clock\n"
            f"shift_system_clock(timedelta(seconds={stand.times.shift.total_seconds()}))"
        )
        result = stand.run(*words, prelude=prelude, PYTHONPATH=str(released("0.9.0")))
        assert result.returncode == 0, result.stderr
        assert "damaged" not in result.stderr
        return result.stdout

    return run


@pytest.fixture
def month(stand, earlier, advance_clock):
    """Let 0.9.0 run on the 25th of a month, under its own policy. Return that month's option."""
    now = stand.times()
    advance_clock(get_limit_period_end("monthly", now) + 24.5 * DAY - now)
    monitor_unmanaged_keys(stand)
    policy = earlier("vault-policy")
    rules = re.findall(r'^path "(.+)" \{ capabilities = \[(.+)\] \}$', policy, re.MULTILINE)
    vault = stand.sandbox.vault
    vault.add_policy("old", {path: set(re.findall(r"\w+", names)) for path, names in rules})
    stand.environment["STAND_VAULT_TOKEN"] = vault.add_token(("old",))
    earlier("run", "--once")
    stand.sandbox.account.spend(stand.served(), 5)
    return "--month", f"{stand.times():%Y-%m}"


def spend_with_new_key(stand, name, amount):
    key = make_key(stand, name)
    stand.sandbox.account.spend(key, amount)
    return key


@pytest.mark.full
def test_0_9_0_reads_a_report_of_this_version_as_one_sum(stand, earlier, month, advance_clock):
    named = spend_with_new_key(stand, "intern", 20)
    unnamed = spend_with_new_key(stand, "job", 10)
    earlier("run", "--once")
    stand.sandbox.account.set_deleted(unnamed)
    stand.call("run", "--once")  # Nothing was spent since, but the names are not stored yet.
    stand.sandbox.account.set_deleted(named)
    spend_with_new_key(stand, "chat", 1)
    earlier("run", "--once")
    advance_clock(8 * DAY)
    stand.call("run", "--once")

    assert read_key_amounts(stand, *month) == [
        ("intern", "other_key", 20.0),
        ("(unattributed)", "unattributed", 10.0),
        TARGET,
        ("chat", "other_key", 1.0),
    ]
    assert earlier("spend", *month, "--csv") == stand.call("spend", *month, "--csv").stdout
    document = json.loads(earlier("spend", *month, "--json"))
    assert [row["name"] for row in document["spending"]] == ["billing-api"]
    assert document["other_keys"]["spent"] == 31
    earlier("run", "--once")
    earlier("audit", "verify")


def test_a_month_that_0_9_0_finalizes_is_one_sum_and_says_so(stand, earlier, month, advance_clock):
    key = spend_with_new_key(stand, "chat", 20)
    stand.call("run", "--once")
    advance_clock(8 * DAY)
    earlier("run", "--once")
    stand.sandbox.account.spend(key, 2)
    stand.call("run", "--once")
    stand.sandbox.account.set_deleted(key)

    assert read_key_amounts(stand, *month) == [("(unattributed)", "unattributed", 20.0), TARGET]
    for words in ((), ("--by", "key"), ("--by", "key", "--csv")):
        assert "only the sum of the other keys" in stand.call("spend", *month, *words).output
    document = stand.document("spend", *month)
    assert (document["itemized"], document["unmanaged_keys"]) == (False, None)
    assert read_key_amounts(stand)[0] == ("chat", "other_key", 2.0)


@pytest.mark.full
def test_0_9_0_reads_a_report_in_several_parts(stand, earlier, month, advance_clock, monkeypatch):
    monkeypatch.setattr("rotator.engine.storage.chunking._PART_INDEX_BYTES", 1_040_000)
    for number in range(100):
        spend_with_new_key(stand, f"key {number}", 0.25)
    stand.call("run", "--once")
    advance_clock(8 * DAY)
    stand.call("run", "--once")

    assert f"rotator/spend/{month[1]}.2" in stand.sandbox.vault.secrets
    assert len(read_key_amounts(stand, *month)) == 101
    text = earlier("spend", *month)
    assert "1 target spent $5." in text
    assert "Other keys of the account spent $25." in text
