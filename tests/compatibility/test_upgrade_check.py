"""Before an upgrade, the new version's `check` names each target that it will treat differently."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.compatibility.history import upgrades_from
from tests.support.releases.stages import Program
from tests.support.stand import CALM, Stand


def upgrade_details(stand: Stand) -> list[str]:
    checks = stand.document("check")["checks"]
    return [check["detail"] for check in checks if check["name"] == "upgrade"]


@pytest.mark.parametrize(
    "release", [*upgrades_from(["0.1.0", "0.2.0"]), pytest.param("0.3.0", marks=pytest.mark.slow)]
)
def test_check_names_a_key_embedded_in_text_until_this_version_has_adopted_it(
    stand: Stand, released: Callable[[str], Path], release: str
) -> None:
    stand.write(("quoted", "plain"), CALM)
    stand.put(f'"{stand.make_key()}"\n', "quoted")
    stand.put(stand.make_key(), "plain")
    Program(stand, released(release)).run("run", "--once")
    (line,) = upgrade_details(stand)
    assert line.startswith("quoted: the key inside its text is rotated from now on")
    stand.call("run", "--once")
    assert upgrade_details(stand) == []
