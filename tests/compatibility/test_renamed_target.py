"""The previous release works with the ledgers of a rename, and 0.7.0's renames stay as they are."""

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program
from tests.support.scenarios.application import NAME, Application

pytestmark = pytest.mark.slow


def set_up(program):
    """Let a program leave a held target with an imported old key and one that rotator created."""
    app = Application(program.stand)
    app.configure(app.hook("restart", target="*"))
    for command in (f"rotate {NAME}", f"rotate {NAME}", f"hold {NAME} --why maintenance"):
        program.do(command)
    app.take_log()
    return app


def rename(app, old, new):
    config = app.stand.path
    config.write_text(config.read_text().replace(f'name = "{old}"', f'name = "{new}"'))


def test_the_previous_release_keeps_the_hold_under_either_name(embedded, released):
    app = set_up(Program(embedded))
    previous = Program(app.stand, released(PREVIOUS))
    key = app.key()
    rename(app, NAME, "web")
    app.run("run", "--once")
    for name in ("web", NAME):
        rename(app, "web", name)
        previous.do("run --once")
        assert "maintenance" in previous.run("status", name).stdout
    previous.do("audit verify")
    assert (app.key(), app.take_log()) == (key, [])
    assert app.stand.works(app.first)


@pytest.mark.full
def test_an_earlier_rename_inherits_nothing_but_an_emergency_finds_its_old_keys(embedded, released):
    earlier = Program(embedded, released("0.7.0"))
    app = set_up(earlier)
    rename(app, NAME, "web")
    earlier.do("run --once")
    app.run("run", "--once")
    (target,) = app.stand.document("status", "web")["targets"]
    assert (target["state"], target["retiring"]) == ("ok", [])
    app.run("rotate", "web", "--compromised", "--yes")
    assert not app.stand.works(app.first)
