"""The built-in policy `on-request`, which a group uses unless it names another."""

import re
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


@pytest.mark.parametrize("schedule", ["", 'every = "never"'])
def test_a_table_that_adjusts_it_keeps_the_other_settings(schedule):
    standard = f'{STANDARD}windows = ["daily 00:00-17:00"]\ndrain.quiet_for = "2d"\n'
    own = f'[policy.on-request]\n{schedule}\nquarantine = "7d"\ndrain.deadline = "20d"\n'
    (built_in,) = read(f"{MINIMAL}\n{standard}{GROUP}").groups
    (adjusted,) = read(f"{MINIMAL}\n{own}{standard}{GROUP}").groups
    policy = built_in.policies["on-request"]
    drain = replace(policy.drain, deadline=timedelta(days=20))
    expected = replace(policy, quarantine=timedelta(days=7), drain=drain)
    assert adjusted.policies["on-request"] == expected


@pytest.mark.parametrize("schedule", ['every = "2d"', 'cron = "@daily"'])
def test_a_table_with_its_own_schedule_inherits_nothing(schedule):
    text = f'{MINIMAL}\n{STANDARD}jitter = "3d"\n[policy.on-request]\n{schedule}\n{GROUP}'
    assert read(text).groups[0].policies["on-request"].grace == timedelta(days=1)


def test_an_invalid_inherited_setting_is_reported_only_where_it_is_written():
    with pytest.raises(ConfigurationError, match=r"policy\.standard\.grace") as caught:
        read(f'{MINIMAL}\n[policy.standard]\ngrace = "long"\n[policy.on-request]\n')
    assert "on-request" not in str(caught.value)


def test_a_copy_of_the_adjusted_policy_keeps_what_it_inherits():
    text = f'{MINIMAL}policy = "on-request"\n{STANDARD}[policy.on-request]\nquarantine = "7d"\n'
    copy = copy_policy(text, 0, "on-request", "own")
    assert read(copy).targets[0].policy == read(text).targets[0].policy
    assert read(copy).targets[0].policy.grace == timedelta(days=4)


def test_the_warning_about_a_missing_policy_names_each_plan_that_still_rotates():
    plans = {"pro": "standard", "team": "standard", "free": "on-request"}
    tables = [f'plan.{plan} = {{ limit = 5, policy = "{name}" }}\n' for plan, name in plans.items()]

    def warn(*lines):
        text = f"{MINIMAL}\n{GROUP}key = {{ limit = 5, limit_reset = 'monthly' }}\n"
        return " ".join(read(text + "".join(lines)).warnings)

    assert re.search(r"no rotation schedule.*still rotated.*: pro, team$", warn(*tables))
    assert warn(tables[-1]).endswith("if customers copy their keys")
    assert not warn('policy = "on-request"\n', *tables)
