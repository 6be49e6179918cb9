"""A renamed target keeps the old keys and the hooks of its former name in view."""

from __future__ import annotations

import pytest

from tests.support.application import NAME


def replace_in_config(app, old, new):
    text = app.stand.path.read_text()
    assert old in text
    app.stand.path.write_text(text.replace(old, new))


def rename(app):
    replace_in_config(app, f'name = "{NAME}"', 'name = "web"')


@pytest.mark.parametrize("has_run", [True, False])
def test_rotate_compromised_disables_the_old_keys_of_the_former_name(app, has_run):
    app.configure()
    app.run("rotate", NAME)
    second = app.key()
    rename(app)
    if has_run:
        app.wait()
    app.run("rotate", "web", "--compromised", "--yes")
    assert not app.stand.works(app.first)
    assert not app.stand.works(second)
    app.wait(minutes=5)
    app.wait(days=2)
    app.run("status")
    assert app.stand.works(app.key())


@pytest.mark.parametrize(("pattern", "push"), [(NAME, True), ("billing-*", False)])
def test_a_hook_that_has_the_former_name_keeps_the_old_key_until_it_is_fixed(app, pattern, push):
    app.configure(app.hook("deploy", "cat", push=push, target=pattern), files=[] if push else None)
    app.wait()
    rename(app)
    assert f"replace {pattern} with web" in app.wait(code=3)
    assert "former name" in app.run("rotate", "web", code=3)
    app.drain(code=3)
    assert app.take_log() == []
    assert app.stand.works(app.first)
    assert "hook_detached" in app.run("status", "--json", code=3)
    replace_in_config(app, f'["{pattern}"]', '["web"]')
    app.run("deliver", "web")
    assert app.take_log() == ["deploy"]
    app.drain()
    assert not app.stand.works(app.first)


def test_a_hook_for_a_target_with_another_secret_needs_no_attention(app):
    app.stand.write(["other"])
    app.wait()
    app.configure(app.hook("restart", target="other"))
    app.run("rotate", NAME)
    app.drain()
    assert not app.stand.works(app.first)


def configure_hook(app, *, push):
    app.configure(app.hook("deploy", "cat", push=push), files=[] if push else None)
    app.wait()


@pytest.mark.parametrize("push", [True, False])
@pytest.mark.parametrize("options", [(), ("--compromised", "--yes")])
def test_a_corrected_hook_runs_for_the_key_that_it_missed(app, push, options):
    configure_hook(app, push=push)
    rename(app)
    assert "former name" in app.run("rotate", "web", *options, code=3)
    assert app.stand.works(app.first) is not bool(options)
    app.run("deliver", "web", code=3)
    app.wait(code=3, hours=2)
    replace_in_config(app, f'["{NAME}"]', '["web"]')
    app.wait(hours=2)
    assert app.take_log() == ["deploy"]


@pytest.mark.parametrize("push", [True, False])
def test_removing_the_hook_ends_the_wait(app, push):
    configure_hook(app, push=push)
    rename(app)
    app.run("rotate", "web", code=None)
    replace_in_config(app, app.hook("deploy", "cat", push=push), "")
    app.drain()
    assert not app.stand.works(app.first)


@pytest.mark.parametrize("push", [True, False])
def test_remove_keeps_the_last_key_that_a_detached_hook_delivered(app, push):
    configure_hook(app, push=push)
    rename(app)
    app.wait(code=3)
    app.run("rotate", "web", code=None)
    assert "last key that was delivered" in app.run("remove", "web", "--yes")
    app.drain(code=None)
    assert app.stand.works(app.first)


@pytest.mark.parametrize("is_removed", [False, True])
def test_remove_revokes_the_old_keys_of_the_former_name(app, is_removed):
    app.configure()
    app.run("rotate", NAME)
    rename(app)
    app.wait()
    if is_removed:
        app.run("remove", "web", "--yes")
    app.run("remove", "web", "--revoke", "--yes")
    assert not app.stand.works(app.first)
    assert not app.stand.works(app.key())


def test_revoking_one_former_name_spares_the_keys_of_another(app):
    app.configure()
    app.wait()
    rename(app)
    app.run("rotate", "web", "--compromised", "--yes")
    second = app.key()
    app.run("rotate", "web")
    replace_in_config(app, 'name = "web"', 'name = "shop"')
    app.wait()
    app.run("remove", NAME, "--revoke", "--yes")
    assert app.stand.works(second)


def test_other_hooks_are_not_repeated_while_a_hook_is_detached(app):
    app.configure(app.hook("detached"), app.hook("restart", target="*"))
    app.wait()
    rename(app)
    app.set_failing("restart")
    app.run("rotate", "web", code=3)
    app.set_failing("restart", fails=False)
    app.take_log()
    app.drain(code=3)
    assert app.take_log() == ["restart"]


def test_an_imported_old_key_still_retires_if_the_former_name_s_only_key_leaks(app):
    app.configure()
    app.run("rotate", NAME)
    rename(app)
    app.wait()
    result = app.stand.run("leaked", "--yes", given=app.key())
    assert result.returncode == 0, result.stderr
    app.use(app.first)
    app.wait(None, hours=23)
    app.use(app.first)
    app.wait(None, hours=2)  # The leaked key is deleted, and no listed key has the former name.
    assert app.stand.works(app.first)
    app.use(app.key())
    app.drain(None)
    app.drain()
    assert not app.stand.works(app.first)


def test_an_old_key_of_a_removed_target_that_never_created_a_key_is_reported(app):
    app.configure()
    app.wait()
    app.use(app.first)
    pasted = app.stand.make_key()
    app.stand.put(pasted)
    app.wait(None)
    app.env.unlink()
    app.stand.write(names=["other"])
    assert f"rotator remove {NAME}" in app.wait(3, days=20)
    assert app.stand.works(app.first)
    assert f"rotator remove {NAME}" in app.run("status", code=3)


def test_an_unused_old_key_of_a_removed_target_that_never_created_a_key_is_retired(app):
    app.configure(files=[])
    app.wait()
    pasted = app.stand.make_key()
    app.stand.put(pasted)
    app.wait(None)
    app.stand.write(names=["other"])
    app.drain()
    assert not app.stand.works(app.first)
    assert app.stand.works(pasted)


@pytest.mark.parametrize("is_imported", [True, False])
def test_a_renamed_target_s_spending_is_reported_and_can_cause_a_warning(
    fixed_date, app, is_imported
):
    app.configure(files=[])
    app.wait()
    if is_imported:
        app.stand.put(app.stand.make_key())
    else:
        app.run("rotate", NAME)
    app.wait(None)
    rename(app)
    app.wait(hours=1)
    app.stand.sandbox.account.spend(app.stand.served(), 110.0)
    assert "web: has spent $110 today" in app.wait(None, hours=1)
    assert "$110" in app.run("spend")
