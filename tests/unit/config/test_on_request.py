"""The built-in policy `on-request`, which a group uses unless it names another."""

from copy import replace
from datetime import timedelta
from tomllib import loads

import pytest

from rotator.config.editor import copy_policy
from rotator.errors import ConfigurationError
from tests.support.samples.config import MINIMAL, read

STANDARD = '[policy.standard]\ncron = "@weekly"\nmax_age = "20d"\ngrace = "4d"\n'
GROUP = """
[[group]]
name = "shop"
members = "secret/shop"
secret = "secret/keys/{member}"
max_limit = 50
"""


def test_it_has_the_other_settings_of_the_standard_policy():
    (group,) = read(f"{MINIMAL}\n{STANDARD}{GROUP}").groups
    policy, standard = group.policies[group.policy], group.policies["standard"]
    assert not policy.has_schedule
    assert replace(standard, every=policy.every, cron=None, max_age=None) == policy


@pytest.mark.parametrize(
    ("setting", "has_schedule"),
    [('grace = "7d"', False), ('every = "90d"', True), ('cron = "@monthly"', True)],
)
def test_a_table_of_that_name_has_a_schedule_only_if_it_sets_one(setting, has_schedule):
    (group,) = read(f"{MINIMAL}\n[policy.on-request]\n{setting}\n{GROUP}").groups
    assert group.policies["on-request"].has_schedule is has_schedule


def test_it_allows_an_expiry_that_leaves_time_to_retire_the_key():
    text = f'{MINIMAL}\n{STANDARD}{GROUP}policy = "on-request"\nkey.expires_in = '
    assert read(f'{text}"12d"').warnings == ()
    with pytest.raises(ConfigurationError, match=r"than 11d.* the sum of grace \(4d\) and drain"):
        read(f'{text}"11d"')


def test_a_target_that_gets_its_own_copy_keeps_the_grace_period():
    text = copy_policy(f'{MINIMAL}policy = "on-request"\n{STANDARD}', 0, "on-request", "own")
    assert loads(text)["target"][0]["policy"] == "own"
    assert read(text).targets[0].policy.grace == timedelta(days=4)
