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
    assert "former name" in app.run("rotate", "web")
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


def test_an_emergency_names_a_push_hook_that_has_the_former_name(app):
    app.configure(app.hook("deploy", "cat", push=True), files=[])
    app.wait()
    rename(app)
    assert "former name" in app.run("rotate", "web", "--compromised", "--yes")
    assert not app.stand.works(app.first)
