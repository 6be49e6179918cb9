"""The databases of earlier schema versions can still be read and written."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from datetime import UTC, datetime

from rotator.adapters.clock import SystemClock
from rotator.adapters.embedded.database import Database
from rotator.adapters.embedded.ledger_store import EmbeddedLedgerStore
from rotator.adapters.embedded.secret_store import EmbeddedSecretStore
from rotator.engine.installation import read_installation
from rotator.secret import SecretFields
from tests.compatibility.stored_state import FIXTURES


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
