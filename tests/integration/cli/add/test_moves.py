"""``rotator add`` for an application that has moved, and the directory in which a hook runs."""

import pytest

from rotator.config import load

RESTART = "cp .env loaded"


def move(user, old="billing", new="invoices"):
    return (user.home / old).rename(user.home / new)


def directories(user):
    return [str(hook.directory.relative_to(user.home)) for hook in load(user.config).hooks]


@pytest.mark.table
@pytest.mark.parametrize("options", [(), ("--restart", RESTART), ("--restart", f"{RESTART}; :")])
def test_the_new_file_and_its_hook_replace_those_that_are_gone(user, options):
    user.add(".env", "--restart", RESTART)
    before = user.config.read_text()
    file = move(user) / ".env"

    assert f"{file} replaces {user.env}, which is gone" in user.add(file, *options)

    expected = before.replace(str(user.env.parent), str(file.parent))
    assert user.config.read_text() == expected.replace(RESTART, (RESTART, *options)[-1])
    assert "Nothing was changed" in user.add(file, *options)
    user.run("rotate", "billing")
    assert user.keys_in(file.with_name("loaded")) == [user.served()]
    user.run("status")


def test_a_delivery_that_failed_after_the_move_is_completed(user):
    user.add(".env", "--restart", RESTART)
    file = move(user) / ".env"
    user.run("rotate", "billing", code=3)
    user.add(file)
    assert user.keys_in(file.with_name("loaded")) == [user.served()] != [user.key]


def test_a_file_replaces_only_its_own_earlier_path(user):
    worker = user.write("billing/worker.env", user.key)
    user.add(worker, ".env", "--name", "billing")
    folder = move(user)
    assert f"also lists {worker}, which is gone" in user.add(folder / ".env")
    assert "is gone:" not in user.add(folder / "worker.env")
    assert user.targets() == {"billing": [str(folder / "worker.env"), str(folder / ".env")]}


def test_other_hooks_and_the_path_follow_the_directory(user):
    user.write("billing/bin/restart", "#!/bin/sh\n").chmod(0o755)
    user.add(".env", "--restart", "restart", PATH=f"{user.env.parent}/bin:/usr/bin:/bin")
    user.add("--name", "billing", "--push", f"cat > {user.env.parent}/pushed")
    output = user.add(move(user) / ".env")
    assert directories(user) == ["invoices", "invoices"]
    assert load(user.config).hooks[0].path == f"{user.home}/invoices/bin:/usr/bin:/bin"
    assert f"names {user.env.parent}/pushed, which is gone" in output


def test_a_hook_for_all_targets_follows_only_if_its_directory_is_gone(user):
    user.add(".env")
    hook = '[[hook]]\non = "published"\ncall = ["true"]\ndirectory = "{}"\n'
    hooks = hook.format(user.env.parent) + hook.format(user.home)
    user.config.write_text(user.config.read_text() + hooks)
    user.add(move(user) / ".env")
    assert directories(user) == ["invoices", "."]
    user.run("deliver", "billing")


def test_each_report_of_a_missing_file_says_how_to_follow_a_move(user):
    user.add(".env")
    move(user)
    for command, code in {"status billing": 3, "check": 1, "rotate billing": 3}.items():
        assert "run `rotator add` with its new path" in user.run(*command.split(), code=code)


def test_a_file_that_moves_within_its_application_keeps_the_hooks_directory(user):
    user.add(".env", "--restart", "true")
    (user.home / "billing/config").mkdir()
    user.add(move(user, "billing/.env", "billing/config/keys.env"))
    assert directories(user) == ["billing"]


def test_a_hook_that_was_left_behind_by_an_edit_is_replaced(user):
    user.add(".env", "--restart", "true")
    file = move(user) / ".env"
    user.config.write_text(user.config.read_text().replace(f'["{user.env}"]', f'["{file}"]'))
    user.add(file, "--restart", RESTART)
    assert (directories(user), user.commands()) == (["invoices"], [RESTART])


def test_a_push_follows_its_directory(user, monkeypatch):
    user.add("--name", "ci", "--push", "cat > pushed")
    monkeypatch.chdir(move(user))
    assert "no more keys" not in user.add("--name", "ci", "--push", "cat > pushed")
    assert directories(user) == ["invoices"]


def test_replacing_a_push_says_how_to_keep_both_destinations(user):
    user.add("--name", "web", "--push", "cat > one")
    output = user.add("--name", "web", "--push", "cat > two")
    assert "`cat > one` gets no more keys of web" in output
    assert "To keep both destinations" in output


def test_each_application_is_restarted_in_its_own_directory(user):
    others = (user.write(name, user.create_key()) for name in ("shop/.env", "billing/job/.env"))
    user.add(".env", *others, "--restart", "true")
    assert directories(user) == ["billing", "shop", "billing"]
