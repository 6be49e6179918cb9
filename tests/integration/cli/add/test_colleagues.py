"""Two users of one account, who both run ``rotator add`` before either has rotated a key."""


def test_the_warning_about_their_common_instance_name_says_how_to_end_it(user, instant_sleep):
    home = user.write("colleague/shop/.env", user.create_key()).parents[1]
    user.add(".env")
    user.add(home / "shop/.env", HOME=str(home))
    user.run("rotate", "billing")
    assert "run `rotator adopt --all` there" in user.run("run", "--once", HOME=str(home))

    user.config.write_text(user.config.read_text().replace('"main"', '"second"'))
    user.run("adopt", "--all")
    user.run("rotate", "billing")
    user.account.spend(user.hash(user.served()), 0.01)
    for _ in range(4):
        user.wait(days=5)
    assert "same instance name" not in user.run("run", "--once", HOME=str(home))
