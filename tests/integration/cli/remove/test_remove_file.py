"""`rotator remove FILE` undoes `rotator add FILE`."""

import re
import shlex
import shutil
import tomllib
from datetime import date

import pytest

from rotator.adapters.clock import SystemClock
from tests.support.stand import FIELD


def share_key(user, name="blog/.env"):
    return user.write(name, f"{FIELD}={user.key}\n")


@pytest.mark.parametrize("restart", [(), ("--restart", "true")])
def test_removing_the_second_application_restores_the_configuration(user, restart):
    user.add(user.env, *restart)
    before = user.config.read_text()
    blog = share_key(user)
    user.add(blog, "--restart", "touch restarted")

    output = user.run("remove", "../blog/.env", "--yes")

    assert user.config.read_text() == before
    assert f"Keeps its file {user.env}" in output
    assert ("no restart command is left" in output) is not bool(restart)


def test_a_threshold_hook_is_no_restart_command(user):
    user.add(user.env)
    user.add(share_key(user), "--restart", "touch restarted")
    name = tomllib.loads(user.config.read_text())["target"][0]["name"]
    hook = f'[[hook]]\non = "threshold"\nat = [80]\ntargets = ["{name}"]\ncall = ["true"]\n'
    user.config.write_text(user.config.read_text() + hook)
    assert "no restart command is left" in user.run("remove", "../blog/.env", "--yes")


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_the_shared_key_in_a_removed_file_is_disabled_at_the_stated_date(user, monkeypatch):
    monkeypatch.setattr(SystemClock, "now", lambda _: user.stand.times())
    blog = share_key(user)
    user.add(user.env, blog)
    user.wait()

    output = user.run("remove", blog, "--yes")

    assert "give it a key of its own" in output
    stated = date.fromisoformat(re.search(r"disabled from (\S+)", output)[1])
    user.wait(days=25)
    while user.account.works(user.hash(user.key)):
        assert (user.stand.times().date() - stated).days < 3, user.run("status", "billing")
        user.wait(days=1)
    assert user.stand.times().date() >= stated
    assert user.keys_in(blog) == [user.key]


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [True, False])
def test_the_advice_about_a_deleted_application_ends_the_problem(user, is_shared):
    user.add(user.env, "--restart", "echo >> restarts")
    blog = user.write("my blog/.env", f"{FIELD}={user.key if is_shared else user.create_key()}\n")
    user.add(blog, "--restart", "true")
    user.wait()
    shutil.rmtree(blog.parent)
    user.run("rotate", "--all", "--yes", code=3)

    advice = re.search(r"`rotator (remove [^`]+)`", user.run("status", code=1))[1]
    output = user.run(*shlex.split(advice), "--yes")

    assert f"{blog}, which is gone" in output
    assert ("lose rotation too" in output) is not is_shared
    user.run("status")
    user.wait()
    assert user.targets() == {"billing": [str(user.env)]}
    assert user.commands() == ["echo >> restarts"]
    assert (user.env.parent / "restarts").read_text() == "\n"


def test_the_failure_of_an_application_that_stays_is_still_reported(user):
    user.add(user.env, "--restart", "false")
    user.add(blog := share_key(user), "--restart", "true")
    user.run("rotate", "billing", code=3)
    user.run("remove", blog, "--yes")
    user.run("status", code=1)


@pytest.mark.table
@pytest.mark.parametrize("second", ["billing/worker.env", "etc/worker.env"])
def test_a_hook_stays_until_the_last_file_that_needs_it_is_removed(user, second):
    user.add(share_key(user), "--restart", "echo blog")
    worker = share_key(user, second)
    user.add(user.env, worker, "--restart", "echo billing")

    assert f"the hook that {worker} may need" in user.run("remove", user.env, "--yes")
    assert user.commands() == ["echo blog", "echo billing"]
    user.run("remove", worker, "--yes")
    assert user.commands() == ["echo blog"]


def test_a_target_with_a_push_hook_outlasts_its_last_file(user):
    user.add(user.env, "--restart", "true")
    user.add("--name", "billing", "--push", "cat > pushed")

    user.run("remove", user.env, "--yes")
    user.run("rotate", "billing")

    assert user.targets() == {"billing": []}
    assert user.commands() == ["cat > pushed"]
    assert "still in" not in user.run("status", "billing")


def test_a_file_with_two_keys_leaves_both_targets(user):
    user.add(user.env, "--restart", "true")
    before = user.config.read_text()
    both = user.write("blog/.env", f"A={user.key}\nB={user.create_key()}\n")
    user.add(both, "--restart", "echo blog")

    user.run("remove", both, "--yes")

    assert user.config.read_text() == before


def test_revoke_disables_one_of_two_keys_in_a_file(user):
    second = user.create_key()
    user.env.write_text(f"A={user.key}\nB={second}\n")
    user.add(user.env)

    assert f"Affects {user.env}" in user.run("remove", "billing-2", "--revoke", "--yes")

    assert user.account.works(user.hash(user.key))
    assert not user.account.works(user.hash(second))


def test_the_refusal_and_the_preview_of_revoke_name_the_other_application(user):
    user.add(user.env, blog := share_key(user))
    assert str(user.env) in user.run("remove", blog, "--revoke", "--yes", code=2)
    assert str(user.env) in user.run("remove", "billing", "--revoke", code=2)
    assert user.account.works(user.hash(user.key))


@pytest.mark.parametrize("spelling", ["app.yaml", "~/billing/app.yaml", "../link/app.yaml"])
def test_a_deleted_file_is_found_by_any_spelling(user, spelling):
    user.add(user.env, file := share_key(user, "billing/app.yaml"))
    (user.home / "link").symlink_to("billing")
    file.unlink()
    user.run("remove", spelling, "--yes")
    assert user.targets() == {"billing": [str(user.env)]}


def test_the_operators_own_hook_stays_with_a_warning_if_its_directory_is_gone(user):
    user.add(user.env)
    user.add(blog := share_key(user), "--restart", "true")
    user.config.write_text(re.sub(r"(?<=\[\[hook\]\]).*", "", user.config.read_text()))
    shutil.rmtree(blog.parent)
    assert "the hook `true` will fail" in user.run("remove", blog, "--yes")
    assert user.commands() == ["true"]
