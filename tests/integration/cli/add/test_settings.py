"""``rotator add --every --limit --limit-reset``: the settings of one target."""

import tomllib
from copy import replace
from datetime import timedelta

import pytest

from rotator.config import load
from tests.support.stand import Stand

WEEK = timedelta(days=7)


def limit_of(user, name):
    key = user.stand.issued()[user.hash(user.served(name))]
    return key["limit"], key["limit_reset"]


def test_a_period_changes_one_target_and_keeps_the_rest_of_its_policy(user):
    user.add(".env", user.write("shop/.env", user.create_key()))
    text = user.config.read_text().replace(
        'every = "30d"', 'cron = "0 3 1 * *"\ndrain.then = "disable"'
    )
    user.config.write_text(text)
    billing, shop = load(user.config).targets

    assert "a copy of standard" in user.add("--name", "billing", "--every", "14d")
    assert "no other target uses" in user.add(".env", "--every", "7d")

    weekly = replace(billing, policy=replace(billing.policy, every=WEEK, cron=None))
    assert load(user.config).targets == (weekly, shop)
    assert list(tomllib.loads(user.config.read_text())["policy"]) == ["standard", "billing"]
    lines = iter(user.config.read_text().splitlines())
    assert all(line in lines for line in text.splitlines())
    assert "Nothing was changed" in user.add("--name", "billing", "--every", "168h")


def test_a_new_target_is_rotated_after_its_own_period_with_its_limit(user, instant_sleep):
    assert "(in 7d)" in user.add(".env", "--every", "7d", "--limit", "20")
    assert load(user.config).targets[0].policy.grace == timedelta(days=4)
    user.wait(days=7, hours=1)
    assert user.served() != user.key
    assert limit_of(user, "billing") == (20, "monthly")


def test_a_first_pushed_key_has_the_limit(user):
    user.add("--name", "ci", "--push", "cat > pushed", "--limit", "5", "--limit-reset", "daily")
    assert limit_of(user, "ci") == (5, "daily")
    assert "# key =" not in user.config.read_text()


@pytest.mark.table
@pytest.mark.parametrize(
    ("current", "options", "expected"),
    [
        ({}, "--limit 20", (20, "monthly")),
        ({"limit": 9}, "--limit 5", (5, None)),
        ({"limit": 9, "limit_reset": "daily"}, "--limit 20", (20, "daily")),
        ({"limit": 9, "limit_reset": "daily"}, "--limit-reset weekly", (9, "weekly")),
    ],
)
def test_what_the_options_omit_stays_as_it_is(user, current, options, expected):
    user.add(user.write("shop/.env", user.create_key(**current)))
    assert "rotator run --once" in user.add("--name", "shop", *options.split())
    user.wait()
    assert limit_of(user, "shop") == expected


def test_only_the_named_target_of_a_file_changes(user):
    user.env.write_text(f"A={user.key}\nB={user.create_key()}\n")
    user.add(".env")
    other = load(user.config).targets[1]
    user.add(".env", "--name", "billing", "--every", "7d", "--limit", "1")
    assert load(user.config).targets[1] == other


def test_a_limit_that_is_already_spent_and_a_very_short_period_are_pointed_out(user):
    user.account.spend(user.hash(user.key), 3.0)
    output = user.add(".env", "--limit", "2", "--every", "1m")
    assert "$2/month is not enforced yet ($3 spent)" in output
    assert "policy.billing.every" in output


def test_a_limit_of_zero_may_come_from_a_dollar_sign_that_the_shell_expanded(user):
    assert "omit the dollar sign" in user.add(".env", "--limit", "0")


def test_unusable_settings_change_nothing(user):
    assert "has no such target" in user.refuse("--name", "shop", "--every", "7d")
    user.add(user.write("shop/.env", user.create_key()))
    user.config.write_text(user.config.read_text().replace("grace =", 'jitter = "2d"\ngrace ='))
    causes = {
        "--every 7d": "name the target",
        "--name other --every 7d": "has no such target",
        "--name shop --every 0s": "longer than zero",
        "--name shop --every 1d": "jitter",
        "--name shop --limit nan": "number of US dollars",
        "--name shop --limit -1": "number of US dollars",
        "--name shop --limit-reset daily": "add --limit",
    }
    for options, cause in causes.items():
        assert cause in user.refuse(*options.split())


def test_the_settings_of_a_target_in_vault_change_too(user):
    stand = Stand(user.home, user.stand.sandbox, user.stand.times)
    stand.write(["app", "other"])
    _, other = load(stand.path).targets
    result = stand.call("add", "--name", "app", "--every", "7d", "--limit", "5", "--yes")
    assert result.exit_code == 0, result.output
    assert "vault-policy" not in result.output
    app, unchanged = load(stand.path).targets
    assert (app.policy, app.key.limit) == (replace(other.policy, every=WEEK), 5)
    assert unchanged == other
    steps = stand.call("add", ".env", "--every", "7d").stdout
    assert "rotator add --name billing --every 7d" in steps


def test_the_options_for_a_vault_secret_are_applied_or_refused(user):
    stand = Stand(user.home, user.stand.sandbox, user.stand.times)
    stand.write(["app"])
    stand.put(stand.make_key("shop"), "shop")
    path = load(stand.path).targets[0].secret.path.removesuffix("app") + "shop"
    options = ("--every", "7d", "--limit", "5", "--limit-reset", "weekly", "--yes")
    result = stand.call("add", path, *options)
    assert result.exit_code == 0, result.output
    _, shop = load(stand.path).targets
    assert (shop.policy.every, shop.key.limit, shop.key.limit_reset) == (WEEK, 5, "weekly")

    before = stand.path.read_text()
    result = stand.call("add", path, "--name", "other", "--limit", "9", "--yes")
    assert (result.exit_code, stand.path.read_text()) == (2, before)
    assert "already belongs to shop" in " ".join(result.output.split())


def test_a_mistaken_argument_gets_the_command_that_was_meant(user):
    user.add(user.env)
    before = user.config.read_text()
    for arguments, advice in (
        (["billing", "--limit", "50"], "use `--name billing` instead"),
        ([str(user.env.parent)], f"such as {user.env}"),
        ([".env", "--name", "invoices"], "To rename a target"),
    ):
        assert advice in user.run("add", *arguments, "--yes", code=2)
    assert user.config.read_text() == before
