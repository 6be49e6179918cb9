"""Keys that a user has commented out, pasted or copied into a known file."""

from __future__ import annotations

from tests.support.application import NAME
from tests.support.fakes.applications import hash_key


def test_a_key_that_is_only_in_a_comment_is_not_the_files_key(app):
    app.configure(app.hook("restart"))
    app.wait()
    pasted = app.stand.make_key()
    text = f"#OPENROUTER_API_KEY={app.first}\nOPENROUTER_API_KEY={pasted}\n"
    app.env.write_text(text)
    assert "no key of this target outside a comment" in app.run("status", code=3)
    output = app.run("rotate", NAME, "--compromised", code=3)
    assert f"neither rotates nor revokes {hash_key(pasted)[:12]}" in output
    assert (app.env.read_text(), app.take_log()) == (text, [])


def test_an_old_key_in_a_comment_does_not_stay_enabled(app):
    app.configure()
    app.run("rotate", NAME)
    app.env.write_text(f"# was {app.first}\n{app.env.read_text()}")
    app.drain()
    assert not app.stand.works(app.first)


def test_a_key_without_a_name_in_the_stores_file_is_reported_and_left_alone(app):
    app.configure(files=[])
    app.wait()
    pasted = app.stand.make_key()
    app.stand.file().write_text(f"{pasted}\n")
    assert "is not of the form NAME=value" in app.wait(code=1)
    assert app.stand.file().read_text() == f"{pasted}\n"
