"""A target collects no keys while its delivery reaches nothing."""

import pytest

from tests.support.scenarios.application import NAME


def is_rotated(app, days):
    before = app.stand.value()
    app.wait(None, days=days)
    return app.stand.value() != before


def test_scheduled_rotations_wait_for_a_missing_file_and_then_resume(app):
    app.configure()
    app.wait()
    app.env.unlink()
    assert is_rotated(app, 31)
    assert not is_rotated(app, 31)
    assert "Scheduled rotations wait" in app.run("status", NAME, code=None)
    app.deploy(app.first)
    assert is_rotated(app, 1)
    assert app.key() == app.stand.value()


@pytest.mark.table
@pytest.mark.parametrize(
    ("pushes", "has_file", "waits"),
    [
        ({"broken": True}, False, True),
        ({"working": True, "broken": True}, False, False),
        ({"broken": False}, True, False),
        ({"broken": False}, False, False),
    ],
)
def test_only_a_delivery_that_reached_nothing_stops_the_schedule(app, pushes, has_file, waits):
    hooks = (app.hook(name, "cat", push=push) for name, push in pushes.items())
    app.configure(*hooks, files=None if has_file else [])
    app.set_failing("broken")
    app.run("rotate", NAME, code=None)
    assert is_rotated(app, 31) is not waits


def test_an_undelivered_key_is_replaced_on_request_and_before_it_expires(app):
    app.configure(settings='key = { expires_in = "60d" }')
    app.wait()
    app.env.unlink()
    app.run("rotate", NAME, code=3)
    before = app.stand.value()
    app.run("rotate", NAME, code=3)
    assert app.stand.value() != before
    assert not is_rotated(app, 31)
    assert is_rotated(app, 22)
