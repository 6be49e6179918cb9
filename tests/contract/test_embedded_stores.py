"""The embedded store fulfills the contracts of both store ports."""

import uuid

import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.embedded.database import Database
from rotator.adapters.embedded.ledger_store import EmbeddedLedgerStore
from rotator.adapters.embedded.secret_store import EmbeddedSecretStore
from tests.contract.ledger_store_contract import LedgerStoreContract
from tests.contract.secret_store_contract import SecretStoreContract


class EmbeddedBench:
    """A store, and the changes that an operator could make with `sqlite3`."""

    def __init__(self, database, store):
        self._database, self.store = database, store

    def path(self):
        return f"secret/apps/{uuid.uuid4().hex}"

    def name(self):
        return f"targets/{uuid.uuid4().hex}"

    def delete(self, path):
        self.destroy(path, self.store.read(path).version)

    def destroy(self, path, version):
        statement = "UPDATE versions SET document = NULL WHERE path = ? AND number = ?"
        self._change(path, statement, version)

    def forget(self, path):
        self._change(path, "DELETE FROM versions WHERE path = ?")

    def _change(self, path, statement, *parameters):
        with self._database.writing("change") as connection:
            connection.execute(statement, (path, *parameters))
            connection.execute("DELETE FROM files WHERE path = ?", (path,))
            (self._database.directory.path / f"{path}.env").unlink(missing_ok=True)


@pytest.fixture
def database(tmp_path):
    database = Database(tmp_path / "store", timeout=30)
    yield database
    database.close()


class TestEmbeddedSecrets(SecretStoreContract):
    @pytest.fixture
    def bench(self, database):
        clock = SystemClock()
        return EmbeddedBench(database, EmbeddedSecretStore(database, clock.now, clock))


class TestEmbeddedLedgers(LedgerStoreContract):
    @pytest.fixture
    def bench(self, database):
        return EmbeddedBench(database, EmbeddedLedgerStore(database, SystemClock().now))
