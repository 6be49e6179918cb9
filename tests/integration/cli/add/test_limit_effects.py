"""The preview of ``rotator add --limit`` says whom the limit affects, and how."""

import pytest


def test_the_preview_names_the_other_application_that_gets_the_limit(user):
    user.add(".env", "--limit", "50/month")
    shop = user.write("shop/.env", f"KEY={user.key}\n")
    assert str(user.env) in user.add(str(shop), "--limit", "10/month")
    assert str(shop) in user.add("--name", "billing", "--every", "20d")


def test_the_warning_counts_what_old_keys_have_spent(user, instant_sleep):
    user.add(".env", "--limit", "50", "--reset", "never")
    user.account.spend(user.hash(user.key), 12)
    user.run("rotate", "billing")
    assert "already reached" in user.add("--name", "billing", "--limit", "10")


@pytest.mark.usefixtures("fixed_date")
def test_the_preview_warns_if_the_usual_spending_will_reach_the_limit(user):
    user.account.spend(user.hash(user.key), 12)
    warning = "billing usually spends $12 a day, and would reach $40/month around 18 December"
    assert warning in user.add(".env", "--limit", "$40/month")
    assert "usually" not in user.add(".env", "--limit", "400 USD")


def test_a_limit_of_zero_ends_with_the_command_that_undoes_it(user):
    user.add(".env")
    output = user.add("--name", "billing", "--limit", "0/day")
    assert output.endswith("To undo this, run: rotator add --name billing --limit 50/month")


def test_a_key_that_is_disabled_at_its_limit_is_refused_with_the_command_that_enables_it(user):
    key = user.hash(user.key)
    user.account.spend(key, 50)
    user.account.set_disabled(key, disabled=True)
    assert f"`rotator keys enable {key[:12]}`" in user.add(".env", code=2)
