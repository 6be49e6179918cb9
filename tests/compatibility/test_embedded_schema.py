"""The embedded stores of earlier releases can be read and written, and their backups restored."""

import gzip
import re
import sqlite3
from contextlib import closing
from datetime import UTC, datetime

import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.embedded.database import Database
from rotator.adapters.embedded.ledger_store import EmbeddedLedgerStore
from rotator.adapters.embedded.secret_store import EmbeddedSecretStore
from rotator.engine.installation import read_installation
from rotator.secret import SecretFields
from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program
from tests.support.releases.stored_state import (
    EMBEDDED_TARGETS,
    FIXTURES,
    GROUP,
    install_embedded_store,
)

STORES = sorted(folder.parent.name for folder in FIXTURES.glob("release-*/embedded"))
BACKUPS = sorted(file.parents[1].name for file in FIXTURES.glob("release-*/embedded/backup.db.gz"))


def use_default_workspace(embedded):
    """Configure the workspace of new keys, because the recorded one belongs to another sandbox."""
    setting = f'key.workspace_id = "{embedded.sandbox.account.default_workspace}"\n'
    embedded.path.write_text(
        re.sub(r"(?m)^secret = .*\n", rf"\g<0>{setting}", embedded.path.read_text())
    )


def test_schema_1_is_opened_and_its_interrupted_write_is_completed(tmp_path):
    with closing(sqlite3.connect(tmp_path / "rotator.db")) as connection:
        connection.executescript((FIXTURES / "embedded-schema-1.sql").read_text())
    file = tmp_path / "secret" / "billing.env"
    file.parent.mkdir()
    file.write_text("KEY=first")
    clock = SystemClock()
    with closing(Database(tmp_path, timeout=60)) as database:
        secrets = EmbeddedSecretStore(database, clock.now, clock)
        assert read_installation(EmbeddedLedgerStore(database, clock.now)).id == "0123456789abcdef"
        first = secrets.read("secret/billing", 1)
        assert first.fields.reveal() == {"KEY": "first"}
        assert first.created_time == datetime(2026, 12, 1, 10, 0, 0, 250000, UTC)
        assert file.read_text() == "KEY=second"
        assert secrets.write("secret/billing", SecretFields({"KEY": "third"}), 2).version == 3
        assert file.read_text() == "KEY=third"


@pytest.mark.table
@pytest.mark.parametrize("release", STORES)
def test_the_store_of_each_release_opens_whole_and_can_be_rotated(embedded, release):
    install_embedded_store(embedded, FIXTURES / release / "embedded")

    # The recorded keys belong to another sandbox, so the targets need attention.
    targets = {
        target["name"]: target for target in embedded.document("status", "--all", code=3)["targets"]
    }
    customers = {f"customers/{file.stem}" for file in (embedded.store / "secret/keys").iterdir()}
    assert targets.keys() == {*EMBEDDED_TARGETS, "customers/acme", *customers}
    for name in EMBEDDED_TARGETS:
        assert targets[name]["served"]["hash"] == embedded.served(name)
        assert len(targets[name]["retiring"]) == 1
    assert embedded.document("customer", "list")["members"][0]["limit"] == 20
    use_default_workspace(embedded)
    result = embedded.call("rotate", "created")
    assert result.exit_code == 0, result.output
    assert embedded.works(embedded.value("created"))


@pytest.mark.table
@pytest.mark.parametrize("release", BACKUPS)
def test_the_backup_of_each_release_is_restored_and_its_targets_get_working_keys(embedded, release):
    recorded = FIXTURES / release / "embedded"
    backup = embedded.folder / "backup.db"
    backup.write_bytes(gzip.decompress((recorded / "backup.db.gz").read_bytes()))
    embedded.write(EMBEDDED_TARGETS, more=GROUP)
    use_default_workspace(embedded)

    result = embedded.call("store", "restore", str(backup), "--yes")

    # The recorded keys do not exist in this sandbox, so an operator must decide on the customer.
    assert result.exit_code == 3, result.output
    assert all(embedded.works(embedded.value(name)) for name in EMBEDDED_TARGETS)
    customer_file = "secret/keys/acme.env"
    assert (embedded.store / customer_file).read_text() == (recorded / customer_file).read_text()
    assert embedded.document("customer", "list")["members"][0]["limit"] == 20


def test_the_previous_release_has_a_recorded_store_and_backup(released):
    source = (released(PREVIOUS) / "rotator/__init__.py").read_text()
    version = re.search(r'__version__ = "(.+)"', source)[1]
    assert f"release-{version}" in set(STORES) & set(BACKUPS)


@pytest.mark.slow
def test_the_previous_release_and_this_version_take_turns_on_one_store(embedded, released):
    embedded.write()
    keys = []
    for program in (Program(embedded, released(PREVIOUS)), Program(embedded)) * 2:
        program.do("rotate billing-api")
        keys.append(embedded.value())
    assert len(set(keys)) == len(keys)
    assert all(map(embedded.works, keys))
