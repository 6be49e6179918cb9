"""What each release stored in Vault and in the embedded store, from `compatibility/fixtures/release-VERSION/`."""

import json
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support.embedded import EmbeddedStand
from tests.support.paths import ROOT
from tests.support.stand import Stand

FIXTURES = ROOT / "tests/compatibility/fixtures"

RELEASES_WITH_STATE = sorted(
    folder.parent.name.removeprefix("release-") for folder in FIXTURES.glob("release-*/state")
)

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/keys/{member}"
policy = "standard"
"""

EMBEDDED_TARGETS = ("imported", "created")
"""The configured targets of each recorded embedded store."""


def fixtures_of(release: str) -> Path:
    """Return the directory with a release's recorded fixtures."""
    return FIXTURES / f"release-{release}"


def documents(release: str, folder: str = "") -> dict[str, Any]:
    """Return the documents of a release by their names below `vault.state`."""
    state = fixtures_of(release) / "state"
    return {
        str(file.relative_to(state).with_suffix("")): json.loads(file.read_bytes())
        for file in sorted((state / folder).rglob("*.json"))
    }


def restore(stand: Stand, release: str, *more: str) -> list[str]:
    """Store a release's documents, configure its targets and `more`, and return its targets."""
    targets = []
    for name, document in documents(release).items():
        if name.startswith("targets/"):
            targets.append(name.removeprefix("targets/"))
            # Several fixtures were recorded from one target, so each gets a secret of its own.
            document["secret"]["path"] = f"secret/apps/{targets[-1]}"
        stand.sandbox.vault.write(f"rotator/{name}", document)
    stand.write([*targets, *more], more=GROUP)
    return targets


def install_embedded_store(stand: EmbeddedStand, recorded: Path) -> None:
    """Create the stand's store from a release's `embedded/` folder, and configure its targets."""
    stand.store.mkdir(0o700)
    shutil.copytree(recorded / "secret", stand.store / "secret")
    with closing(sqlite3.connect(stand.store / "rotator.db")) as connection:
        connection.executescript((recorded / "rotator.sql").read_text(encoding="utf-8"))
    stand.write(EMBEDDED_TARGETS, more=GROUP)
