"""`add`, `keys limit` and `customer` understand a limit in the same way."""

import hashlib

import pytest

from tests.support.scenarios.customers import GROUP

ACCEPTED = {
    "5/week": (5, "weekly"),
    "6": (6, "weekly"),
    "7 --reset daily": (7, "daily"),
    "8/Monthly --limit-reset monthly": (8, "monthly"),
}
REJECTED = ("5/year", "5/", "inf", "none/month", "none --reset daily", "5/day --reset weekly")


@pytest.mark.table
@pytest.mark.parametrize("command", ["add", "keys", "customer"])
def test_each_command_accepts_and_rejects_the_same_spellings(stand, command):
    if command == "add":
        stand.write(["app"])
        stand.call("rotate", "app")
        prefix = ("add", "--yes", "--name", "app", "--limit")
    elif command == "keys":
        prefix = ("keys", "limit", hashlib.sha256(stand.make_key().encode()).hexdigest())
    else:
        stand.write([], more=GROUP.replace("max_limit", "# max_limit"))
        stand.call("customer", "add", "acme")
        prefix = ("customer", "set", "acme", "--limit")

    def set_limit(spelling):
        result = stand.call(*prefix, *spelling.split())
        assert result.exit_code == 0, result.output
        if command == "add":
            stand.call("run", "--once")
        (key,) = stand.issued().values()
        return key["limit"], key["limit_reset"]

    assert {spelling: set_limit(spelling) for spelling in ACCEPTED} == ACCEPTED
    words = ("9", "none", "9/day", "unlimited")
    assert [set_limit(word)[0] for word in words] == [9, None, 9, None]
    assert {stand.call(*prefix, *spelling.split()).exit_code for spelling in REJECTED} == {2}
