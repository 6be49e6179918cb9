"""``rotator add FILE``: from an application's own file to a delivered key."""

import os
import stat
import subprocess
from datetime import timedelta

import pytest

from rotator.config import load
from rotator.core.monitoring.liveness import LIVENESS_INTERVAL, LastRun
from rotator.sandbox.faults import Fault, FaultKind
from rotator.services.add import state
from rotator.services.common import daemon_reload
from tests.support.stand import Stand

RESTART = "echo restarted >> log"


def test_one_add_is_enough_for_a_rotation_from_any_directory(user, monkeypatch):
    original, log = user.env.read_text(), user.env.with_name("log")
    output = user.add(".env", "--restart", RESTART)
    assert "line 2: OPENROUTER_API_KEY=sk-or-***" in output
    assert f"Restart {RESTART} in {user.env.parent}" in output
    assert "nothing is restarted" in output
    assert "rotator deliver billing" in output
    assert "rotator service install" in output
    assert (user.env.read_text(), log.exists(), len(user.stand.issued())) == (original, False, 1)
    assert stat.S_IMODE(user.config.stat().st_mode) == 0o600
    (hook,) = load(user.config).hooks
    assert (hook.timeout, hook.path) == (timedelta(minutes=5), os.environ["PATH"])

    monkeypatch.chdir("/")
    assert user.hash(user.key)[:12] in user.run("status", "billing")
    before = user.snapshot()
    assert "Nothing was changed" in user.add(user.env, "--restart", RESTART, PATH="/bin:/usr/bin")
    assert user.snapshot() == before
    user.run("rotate", "billing")
    assert user.served() != user.key
    assert user.env.read_text() == original.replace(user.key, user.served())
    assert log.read_text() == "restarted\n"


@pytest.mark.table
@pytest.mark.parametrize(("age", "lifetime"), [(10, None), (400, None), (10, 25)])
def test_the_preview_has_the_date_of_the_first_rotation(user, instant_sleep, age, lifetime):
    end = lifetime and (user.stand.times() + timedelta(lifetime)).strftime("%Y-%m-%dT%H:%M:%SZ")
    file = user.write("bot.key", user.create_key(expires_at=end))
    user.stand.times.shift += timedelta(age)
    day = user.add(file).partition("the first is due on ")[2][:10]
    assert f'"next_due":"{day}T' in user.run("status", "--json")
    assert len(user.stand.issued()) == 2


def test_the_preview_of_a_new_target_says_that_new_keys_get_new_names(user):
    notice = "each new key gets a new name"
    assert notice in user.add(user.env)
    assert notice not in user.add(user.env, "--limit", "5")


def test_one_key_makes_one_target_and_other_keys_are_left_alone(user):
    second, unused = user.create_key(), user.create_key()
    foreign, manager = "sk-or-v1-" + "0" * 64, user.stand.sandbox.management_key
    user.env.write_text(f"A={user.key}\nB={user.key}\n# A={unused}\nC={foreign}\nD={manager}\n")
    tool = user.write("tool/auth.json", f'{{"a":"hunter2","b":["{user.key}","{second}"]}}')
    output = user.add(".env", tool, user.env)
    assert f"line 3 of {user.env} is left alone, because it is in a comment" in output
    assert f"line 4 of {user.env} is left alone" in output
    assert user.targets() == {"billing": [str(user.env), str(tool)], "tool": [str(tool)]}
    user.run("rotate", "--all", "--yes")
    assert user.keys_in(tool) == [user.served(), user.served("tool")]
    assert user.keys_in(user.env)[:4] == [user.served(), user.served(), unused, foreign]


def test_another_command_replaces_only_the_hook_of_the_same_file(user):
    worker = user.write("billing/worker.env", f"KEY={user.key}")
    user.add(".env", "--restart", "web")
    assert "Also runs web" in user.add(worker, "--restart", "worker")
    output = user.add(worker, "--restart", "worker 2")
    assert "instead of: worker" in output
    assert "daemon" not in output
    assert user.commands() == ["web", "worker 2"]


@pytest.mark.full
def test_repeating_add_records_a_path_on_which_the_program_is_found(user):
    program = user.write("bin/restart-app", "#!/bin/sh\n")
    program.chmod(0o755)
    user.add(".env", "--restart", "restart-app")
    user.run("deliver", "billing", code=3)
    user.add(".env", "--restart", "restart-app", PATH=f"{program.parent}:{os.environ['PATH']}")
    user.run("deliver", "billing")


def test_an_imported_file_with_an_old_key_gets_the_served_key(user):
    user.init(".env")
    user.run("rotate", "billing")
    real = user.config.resolve()
    real.write_bytes(b"\xef\xbb\xbf" + real.read_bytes() + b"\n# my note\n[daemon]  # tuned\n")
    real.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(real, 0, 4321)
    before, status = real.read_text().splitlines(), real.stat()
    output = user.add(".env", "--restart", RESTART)
    assert "(an old key)" in output
    assert "and restarts the application" in output
    assert user.keys_in(user.env) == [user.served()]
    assert user.env.with_name("log").read_text() == "restarted\n"
    assert user.config.is_symlink()
    assert (real.stat().st_mode, real.stat().st_gid) == (status.st_mode, status.st_gid)
    kept = [line for line in real.read_text().splitlines() if not line.startswith("files")]
    others = [line for line in before if "imported_from" not in line and "never edits" not in line]
    assert kept[: len(others)] == others
    assert load(real).targets[0].imported_from == ()


@pytest.mark.full
def test_adding_a_hook_after_a_rotation_restarts_nothing(user):
    user.add(".env")
    user.run("rotate", "billing")
    assert "nothing is restarted" in user.add(".env", "--restart", RESTART)
    user.wait()
    assert not user.env.with_name("log").exists()


def test_another_key_in_a_targets_file_becomes_its_served_key(user):
    other = user.write("other.env", user.key)
    user.add(".env", other, "--restart", RESTART)
    user.env.write_text(f"A={user.create_key()}\nB={user.create_key()}\n")
    assert "cannot tell which key replaces which" in user.refuse(".env")
    user.env.write_text(f"A={(new := user.create_key())}\n")
    assert f"replaces {user.hash(user.key)[:12]}" in user.add(".env")
    assert (user.served(), other.read_text(), list(user.targets())) == (new, new, ["billing"])
    assert user.account.works(user.hash(user.key))


def test_a_leaked_key_never_becomes_the_served_key(user):
    user.add(".env")
    user.run("rotate", "billing", "--compromised", "--yes")
    served, working = user.served(), user.create_key()
    both = user.write("both.env", f"OLD={user.key}\nNEW={working}\n")
    assert "old key of billing, and was reported as leaked" in user.add(both)
    assert user.keys_in(both) == [user.key, working]
    forgotten = user.write("forgotten.env", user.key)
    assert "will leak too" in user.add(forgotten)
    assert (user.served(), forgotten.read_text()) == (served, served)
    user.account.set_disabled(user.hash(served), disabled=True)
    late = user.write("late.env", user.key)
    assert "`rotator rotate billing`" in user.add(late, code=3)
    assert late.read_text() == user.key


def test_paths_and_commands_are_used_exactly_as_given(user, monkeypatch):
    name = 'it\'s "a" $HOME `x` \\n é'
    release = user.write(f"releases/{name}/.env", user.key).parent
    link = user.home / f"current {name}"
    link.symlink_to(release)
    monkeypatch.chdir(link)
    command = "printf '%s' '$HOME \"é\" \\n' > \"out file\""
    user.add(".env", "--name", "app", "--restart", command, PWD=str(link))
    assert (user.targets(), user.commands()) == ({"app": [str(link / ".env")]}, [command])
    assert "Nothing was changed" in user.add(release / ".env", "--restart", command)
    user.run("rotate", "app")
    assert (release / "out file").read_text() == '$HOME "é" \\n'
    assert (release / ".env").read_text() == user.served("app")


def test_unusable_files_are_refused_with_the_cause(user, instant_sleep):
    disabled = user.create_key()
    user.account.set_disabled(user.hash(disabled), disabled=True)
    tomorrow = (user.stand.times() + timedelta(1)).strftime("%Y-%m-%dT%H:%M:%SZ")
    expired = user.create_key(expires_at=tomorrow)
    user.stand.times.shift += timedelta(2)
    marker = f"rotator/other/{'1' * 16}/app/{'2' * 16}"
    contents = {
        "binary file": f"\0\0\1{user.key}\0\2".encode(),
        "UTF-16": user.key.encode("utf-16"),
        "larger than": user.key + " " * 2**20,
        "contains no OpenRouter key": "PASSWORD=hunter2\n",
        "OpenRouter rejects the key": "sk-or-v1-" + "0" * 64,
        "is a management key": user.account.add_management_key("sk-or-v1-" + "1" * 64),
        "it is disabled": disabled,
        "it has expired": expired,
        "another rotator installation (instance other)": user.create_key(marker),
        "in a comment": f"# KEY={user.key}",
    }
    files = {
        cause: user.write(f"bad/{n}", text) for n, (cause, text) in enumerate(contents.items())
    }
    os.mkfifo(user.home / "pipe")
    files |= {
        "does not exist": user.home / "missing",
        "a directory": user.home / "bad",
        "a pipe": user.home / "pipe",
        "unprintable": user.write("a\nb", user.key),
        "in rotator's store": user.write(".local/share/rotator/secret/a.env", user.key),
    }
    user.store.chmod(0o700)
    for cause, file in files.items():
        assert cause in user.refuse(".env", file)


def test_a_key_of_another_account_is_refused(user):
    user.account.only_workspace = user.account.add_workspace("Research", "research")
    assert "belongs to another account" in user.refuse(".env")


def test_a_key_is_added_although_the_default_workspace_was_deleted(user):
    key = user.create_key(workspace_id=user.account.add_workspace("Prod", "prod"))
    user.account.delete_workspace(user.account.default_workspace)
    user.env.write_text(f"KEY={key}\n")
    user.add(".env")
    user.run("rotate", "billing")
    assert user.env.read_text() == f"KEY={user.served()}\n" != f"KEY={key}\n"


def test_an_unwritable_file_is_refused(user, monkeypatch):
    access = os.access  # the tests may run as root, who can write every file
    monkeypatch.setattr(os, "access", lambda path, mode: path != user.env and access(path, mode))
    assert "is not writable" in user.refuse(".env")


def test_envrc_is_refused_unless_the_target_has_a_hook(user):
    user.env.rename(".envrc")
    assert "--restart 'direnv allow'" in user.refuse(".envrc")
    user.add(".envrc", "--restart", "true")
    user.add(".envrc", "--every", "14d")


@pytest.mark.parametrize(
    ("name", "is_public"),
    [("VITE_KEY", True), ("NEXT_PUBLIC_KEY", True), ("INVITE_KEY", False)],
)
def test_a_key_in_a_public_variable_gets_a_warning(user, name, is_public):
    user.env.write_text(f"VITE_TITLE=shop\n{name}={user.key}\n")
    assert ("is a public variable" in user.add(".env")) is is_public


def test_a_file_that_git_tracks_is_refused_and_one_that_it_could_track_gets_a_warning(user):
    subprocess.run("git init -q && git add .env", shell=True, check=True)  # noqa: S602
    assert "git tracks" in user.refuse(".env")
    subprocess.run(["git", "rm", "-q", "--cached", ".env"], check=True)
    assert "git does not ignore" in user.add(".env")


def test_the_advice_for_a_pushed_key_leaves_the_application_a_working_key(user, monkeypatch):
    monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", user.key.encode)
    subprocess.run("git init -q && git add .env", shell=True, check=True)  # noqa: S602
    advice = user.refuse(".env")
    steps = ("git rm --cached .env", "repeat this command", "rotator leaked")
    assert sorted(steps, key=advice.index) == list(steps)
    subprocess.run(steps[0].split(), check=True)
    user.add(".env", "--restart", "true")
    user.run("leaked", "--yes")
    (key,) = user.keys_in(user.env)
    assert user.account.works(user.hash(key))
    assert not user.account.works(user.hash(user.key))


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ((), "name the file"),
        ((f"sk-or-v1-{'a' * 64}",), "FILE is a key"),
        ((".env", "--push", "cat"), "either a FILE or --push"),
        (("--push", "cat"), "needs a name"),
        ((".env", "--replaces", "a" * 12), "needs --push"),
        (("--name", "a", "--push", "cat", "--restart", "b"), "--restart is for a FILE"),
        (("--name", "a", "--push", "cat", "--replaces", "abc"), "first 12 digits"),
        ((".env", "--name", "My App"), "lower-case"),
        ((".env", "--restart", " "), "is empty"),
        ((".env", "--restart", "curl https://me:hunter2@host"), "contain a secret"),
    ],
)
def test_options_that_do_not_fit_together_are_refused(user, arguments, cause):
    assert cause in user.refuse(*arguments)


def test_a_request_that_contradicts_the_configuration_is_refused(user):
    user.add(".env")
    other = user.write("other.env", user.create_key())
    assert "omit --base-url" in user.refuse(other, url="http://127.0.0.1:1")
    assert "already belongs to billing" in user.refuse(".env", "--name", "shop")
    assert "has another key" in user.refuse(other, "--name", "billing")
    assert "already configures the store" in user.refuse(other, "--config", "second.toml")
    user.config.write_text("hook = []\n" + user.config.read_text())
    assert "inline tables" in user.refuse(other, "--restart", "true")


def test_the_operator_is_asked_once_and_a_script_needs_yes(user, monkeypatch):
    command = ("add", ".env", "--base-url", user.stand.sandbox.openrouter_url)
    before, key = user.snapshot(), user.stand.sandbox.management_key
    monkeypatch.setattr(os, "isatty", lambda _: False)
    assert "add --yes" in user.run(*command, code=2)
    monkeypatch.delenv("OPENROUTER_MANAGEMENT_KEY")
    assert "set OPENROUTER_MANAGEMENT_KEY" in user.run(*command, code=2)
    monkeypatch.setattr(os, "isatty", lambda _: True)
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True, raising=False)
    user.run(*command, given=f"{key}\nn\n", code=1)
    assert user.snapshot() == before
    assert user.run(*command, given=f"{key}\ny\n").count("Continue?") == 1
    user.run("rotate", "billing")


def test_a_new_configuration_goes_where_the_environment_says(user):
    places = {"XDG_CONFIG_HOME": str(user.home / "c"), "XDG_DATA_HOME": str(user.home / "d")}
    user.add(".env", **places)
    assert load(user.home / "c/rotator/config.toml").store.path == user.home / "d/rotator"
    user.add(user.write("a.env", user.create_key()), "--config", "named.toml")
    assert user.config.resolve() == user.env.with_name("named.toml")
    user.config.parent.chmod(0o777)
    assert "other users can write" in user.refuse(".env")


def test_a_store_whose_configuration_was_lost_is_continued(user):
    other = user.write("other.env", user.create_key())
    user.add(".env", other)
    user.run("rotate", "--all", "--yes")
    keys, text = user.stand.issued(), user.config.read_text()
    user.config.unlink()
    user.config.symlink_to(user.home / "deleted/config.toml")
    output = user.add(".env")
    assert "continues the existing store" in output
    assert "also has other" in output
    user.add(other)
    assert (user.stand.issued(), user.config.read_text()) == (keys, text)
    assert len(list(user.store.glob("secret/*"))) == 2
    user.wait()


def test_a_failure_leaves_the_configuration_as_it_was(user, monkeypatch):
    user.add(".env")
    other, text = user.write("other.env", user.create_key()), user.config.read_text()
    user.stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, status=400, method="GET", path="*/keys/*", count=None)
    )
    assert "cannot adopt" in user.add(other, code=1)
    user.stand.sandbox.faults.clear()
    with monkeypatch.context() as patch:
        patch.setattr("shutil.copystat", lambda *_: os.write(-1, b""))
        assert "cannot write" in user.add(other, code=1)
    assert [file.read_text() for file in user.config.parent.iterdir()] == [text]
    user.add(other)
    assert list(user.targets()) == ["billing", "other"]
    assert len(list(user.store.glob("secret/*"))) == 2


@pytest.mark.slow
def test_concurrent_commands_keep_each_others_targets(user):
    user.stand.path = user.home / "config.toml"
    environment = {name: os.environ[name] for name in ("HOME", "OPENROUTER_MANAGEMENT_KEY")}
    files = [str(user.write(f"{n}/app/.env", user.create_key())) for n in range(3)]
    url = user.stand.sandbox.openrouter_url
    processes = [
        user.stand.start("add", file, "--yes", "--base-url", url, **environment) for file in files
    ]
    outputs = [process.communicate(timeout=240) for process in processes]
    assert [process.returncode for process in processes] == [0, 0, 0], outputs
    targets = load(user.stand.path).targets
    assert [target.name for target in targets] == ["app", "app-2", "app-3"]
    assert sorted(file for target in targets for file in target.files) == files


@pytest.mark.parametrize(("has_daemon", "has_schedule"), [(True, False), (False, True)])
def test_no_second_schedule_is_suggested(user, monkeypatch, has_daemon, has_schedule):
    now = user.stand.times()
    last_run = LastRun(at=now, host="host", next_at=now + LIVENESS_INTERVAL if has_daemon else None)
    monkeypatch.setattr(state, "read_last_run", lambda *_: (last_run, ""))
    monkeypatch.setattr(
        "rotator.cli.commands.add.output.find_schedules", lambda _: ["a timer"] * has_schedule
    )
    output = user.add(".env")
    assert "service install" not in output


def test_a_daemon_that_is_overdue_may_still_be_running(user, monkeypatch):
    user.add(".env")
    at = user.stand.times() - timedelta(hours=1)
    last_run = LastRun(at=at, host="host", next_at=at + LIVENESS_INTERVAL)
    for module in (state, daemon_reload):
        monkeypatch.setattr(module, "read_last_run", lambda *_: (last_run, ""))
    assert "If it still runs, update its file, and reload" in user.add(".env", "--restart", "true")


def test_with_vault_the_command_prints_tables_that_work(user):
    stand = Stand(user.home, user.stand.sandbox, user.stand.times)
    text = stand.write(["app"]).read_text()
    result = stand.call("add", ".env", "--restart", RESTART, "--yes")
    assert (result.exit_code, stand.path.read_text()) == (2, text)
    assert "vault kv put -cas=0 secret/apps/billing" in result.stdout
    assert "Vault policy:\n\n   rotator check\n" in result.stdout
    stand.put(user.key, "billing")
    tables = result.stdout[result.stdout.index("[[target]]") : result.stdout.index("\n3. ")]
    stand.path.write_text(f"{text}\n{tables}")
    assert stand.call("rotate", "billing").exit_code == 0
    assert user.keys_in(user.env) == [stand.value("billing")]
    assert user.env.with_name("log").exists()


def test_with_vault_a_file_with_a_target_s_key_is_led_to_that_target(user):
    stand = Stand(user.home, user.stand.sandbox, user.stand.times)
    text = stand.write(["app"]).read_text()
    stand.put(user.key, "app")
    hint = " ".join(stand.call("add", ".env").stdout.split())
    assert "repeat this command with that target's --name" in hint.partition("vault kv")[0]
    steps = stand.call("add", ".env", "--name", "app").stdout
    assert "[[target]]" not in steps
    (files,) = (line for line in steps.splitlines() if "files = " in line)
    stand.path.write_text(f"{text}{files}\n")
    assert stand.call("rotate", "app").exit_code == 0
    assert user.keys_in(user.env) == [stand.value("app")] != [user.key]


def test_a_served_key_that_was_commented_out_does_not_hide_the_files_new_key(user):
    user.add(user.env)
    key = user.create_key()
    user.env.write_text(f"# KEY={user.key}\nKEY={key}\n")
    user.add(user.env)
    assert list(user.targets()) == ["billing"]
    assert key in next(user.home.rglob("secret/billing.env")).read_text()
