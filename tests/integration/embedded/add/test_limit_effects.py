"""The preview of ``rotator add --limit`` says whom the limit affects, and how."""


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
