"""`rotator add` with a repeated `--push` or `--restart`."""

import tomllib

import pytest

from rotator.config import load

pytestmark = pytest.mark.usefixtures("instant_sleep")

A, B, C = (f"echo {name} >> log" for name in "abc")
ONE, TWO, THREE = (f"test ! -e {name}.fails && cat > {name}" for name in ("one", "two", "three"))


def repeat(option, commands):
    return [word for command in commands for word in (option, command)]


def restart(user, *commands, file=".env", **options):
    return user.add(file, *repeat("--restart", commands), **options)


def push(user, *commands, **options):
    return user.add("--name", "ci", *repeat("--push", commands), **options)


def read(user, name):
    return user.env.with_name(name).read_text()


def test_each_destination_gets_the_whole_key(user):
    output = push(user, ONE, TWO)
    assert f"Push {ONE} in {user.env.parent} Push {TWO} in" in output
    assert read(user, "one") == read(user, "two") == user.served("ci")
    assert user.commands() == [ONE, TWO]
    assert "Nothing was changed" in push(user, ONE, TWO)


def test_after_a_leak_a_failing_push_does_not_stop_the_next(user):
    push(user, ONE, TWO)
    leaked = user.served("ci")
    fault = user.write("billing/one.fails", "")
    assert "push hook #1" in user.run("rotate", "ci", "--compromised", code=3)
    assert (read(user, "one"), read(user, "two")) == (leaked, user.served("ci"))
    assert user.stand.works(read(user, "two"))
    fault.unlink()
    user.run("deliver", "ci")
    assert read(user, "one") == user.served("ci") != leaked


def test_a_failure_of_the_last_push_fails_the_delivery_until_it_is_left_out(user):
    user.write("billing/two.fails", "")
    assert "push hook #2" in push(user, ONE, TWO, code=3)
    push(user, ONE)
    user.run("status")


def test_restart_commands_run_in_their_order_and_each_in_its_own_shell(user):
    restart(user, f"cd ..; exec {A}", B, C)
    user.run("rotate", "billing")
    assert ((user.home / "log").read_text(), read(user, "log")) == ("a\n", "b\nc\n")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([A], [A, B]),
        ([B], [A, B]),
        ([A, B], [B, A]),
        ([A, B], [A, C]),
        ([A, B], [B, C]),
        ([A, B, C], [B]),
        ([A, B], [C]),
    ],
)
def test_repeating_add_replaces_the_whole_list(user, before, after):
    restart(user, *before)
    output = restart(user, *after)
    assert user.commands() == after
    assert [command for command in (A, B, C) if f"instead of: {command}" in output] == [
        command for command in before if command not in after
    ]
    assert [command for command in (A, B, C) if f"`{command}` no longer runs" in output] == [
        command for command in before if command not in after and len(after) < len(before)
    ]
    assert "Also runs" not in output
    assert "Nothing was changed" in restart(user, *after)


def test_a_shorter_list_in_another_directory_names_only_the_dropped_command(user):
    worker = user.write("billing/worker/.env", user.env.read_text())
    user.add(worker, "--restart", A, "--restart", B)
    output = user.add(".env", worker, "--restart", B)
    assert user.commands() == [B]
    assert f"`{A}` no longer runs" in output
    assert f"`{B}` no longer runs" not in output


def test_a_command_that_stays_keeps_its_timeout(user):
    restart(user, A, B)
    user.config.write_text('"9m"'.join(user.config.read_text().rsplit('"5m"', 1)))
    restart(user, B)
    assert [hook["timeout"] for hook in tomllib.loads(user.config.read_text())["hook"]] == ["9m"]


def test_the_same_command_twice_is_one_hook(user):
    restart(user, A, A)
    assert user.commands() == [A]


def test_a_new_destination_gets_the_key_now_and_a_dropped_one_is_reported(user):
    push(user, TWO)
    assert "no more keys" not in push(user, ONE, TWO, THREE)
    assert read(user, "one") == read(user, "three") == user.served("ci")
    user.env.with_name("two").unlink()

    output = push(user, TWO)

    assert [f"`{command}` gets no more keys" in output for command in (ONE, TWO, THREE)] == [
        True,
        False,
        True,
    ]
    assert "`--push FIRST --push SECOND`" in output
    assert (user.commands(), user.env.with_name("two").exists()) == ([TWO], False)


def test_each_command_has_its_own_warnings(user):
    output = push(user, ONE, "echo stored", "no-such-program", code=3)
    assert "no-such-program is not in your PATH" in output
    assert "did not read the key" in output


def test_the_list_of_each_key_in_a_file_is_replaced(user):
    user.write("billing/.env", f"FIRST={user.key}\nSECOND={user.create_key()}\n")
    restart(user, A, B, C)
    restart(user, B)
    hooks = [(hook.targets, hook.call[-1]) for hook in load(user.config).hooks]
    assert hooks == [((name,), B) for name in user.targets()]
    assert len(hooks) == 2


def test_the_hooks_of_another_file_directory_or_kind_stay(user, monkeypatch):
    worker = user.write("billing/worker.env", f"KEY={user.key}\n")
    restart(user, A, B)
    restart(user, A, file=worker)
    restart(user, C, file=worker)
    assert "Nothing was changed" in user.add(".env", worker, "--restart", C)
    user.add("--name", "billing", "--push", ONE, "--push", TWO)
    monkeypatch.chdir(user.home)
    user.add("--name", "billing", "--push", THREE)
    assert user.commands() == [A, B, C, ONE, TWO, THREE]


def test_a_hook_that_the_operator_wrote_is_neither_replaced_nor_repeated(user):
    restart(user, A)
    user.config.write_text(user.config.read_text().replace("# written by `rotator add", "# my"))
    restart(user, B, A)
    assert user.commands() == [A, B]
    restart(user, C)
    assert user.commands() == [A, C]


def test_a_list_that_was_extended_through_a_link_is_still_one_list(user):
    restart(user, A)
    (user.home / "link").symlink_to(user.env.parent)
    restart(user, A, B, file=user.home / "link/.env")
    restart(user, C)
    assert user.commands() == [C]


def test_all_commands_follow_a_move(user, monkeypatch):
    restart(user, A, B, C)
    push(user, ONE, TWO, THREE)
    moved = user.env.parent.rename(user.home / "invoices")
    monkeypatch.chdir(moved)
    assert f"`{C}` will run" not in restart(user, A, B)
    assert f"`{ONE}` gets no more keys" in push(user, TWO, THREE)
    assert user.commands() == [A, B, TWO, THREE]
    assert {hook.directory for hook in load(user.config).hooks} == {moved}

    monkeypatch.chdir(moved.rename(user.home / "receipts"))
    user.add(".env")
    user.run("deliver", "billing")
    assert (user.home / "receipts/log").read_text() == "a\nb\n"


def test_all_commands_follow_a_rename(user):
    push(user, ONE, TWO)
    text = user.config.read_text().replace('name = "ci"', 'name = "cd"')
    user.config.write_text(text.replace('["ci"]', '["cd"]'))
    user.wait(hours=2)
    user.run("rotate", "cd")
    assert read(user, "one") == read(user, "two") == user.served("ci")
    user.add("--name", "cd", "--push", TWO)
    assert user.commands() == [TWO]


def test_remove_takes_all_commands_or_leaves_all_to_the_file_that_needs_them(user):
    worker = user.write("billing/worker.env", f"KEY={user.key}\n")
    shop = user.write("shop/.env", f"KEY={user.key}\n")
    user.add(".env", worker, "--restart", A, "--restart", B)
    restart(user, C, "true", file=shop)
    push(user, ONE, TWO)
    user.run("remove", "ci", "--yes")
    user.run("remove", shop, "--yes")
    user.run("remove", user.env, "--yes")
    assert user.commands() == [A, B]
    restart(user, B, file=worker)
    assert user.commands() == [B]


@pytest.mark.parametrize("arguments", [("--name", "ci", "--push"), (__file__, "--restart")])
def test_with_vault_a_hook_is_printed_for_each_command(stand, arguments):
    output = stand.call("add", *arguments, A, arguments[-1], B).stdout
    assert output.count("[[hook]]") == 2
    assert output.index(A) < output.index(B)
