"""The previous release rotates every target of a configuration that `add` and `remove` edited."""

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program


@pytest.mark.slow
def test_the_previous_release_rotates_after_a_move_new_settings_and_a_removal(embedded, released):
    def run(*arguments):
        result = embedded.call(*map(str, arguments), "--yes")
        assert result.exit_code == 0, result.output

    embedded.write(["app"])
    embedded.put(embedded.make_key("app"), "app")
    keys = {name: embedded.make_key(name) for name in ("blog", "shop")}
    for name, key in keys.items():
        (embedded.folder / name).mkdir(0o755)
        (embedded.folder / name / ".env").write_text(key)
        run("add", embedded.folder / name / ".env", "--restart", "cp .env loaded")
    moved = (embedded.folder / "shop").rename(embedded.folder / "moved")
    run("add", moved / ".env", "--every", "7d", "--limit", "5")
    run("remove", "blog")
    other = embedded.value("app")

    Program(embedded, released(PREVIOUS)).do("rotate --all --yes")

    assert embedded.value("app") != other
    assert (moved / "loaded").read_text() != keys["shop"]
    assert embedded.works((moved / "loaded").read_text())
    assert embedded.works(keys["blog"])
