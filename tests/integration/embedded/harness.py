"""Run commands on the embedded store, and change its state and clock."""

from contextlib import closing
from datetime import UTC, datetime

from rotator.adapters.clock import SystemClock
from rotator.adapters.embedded.database import Database
from rotator.adapters.embedded.ledger_store import EmbeddedLedgerStore
from tests.support.stand import Stand

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/apps/customers/{member}"
policy = "standard"
key = { limit = 20.0, limit_reset = "monthly" }
"""


def run(stand, *arguments, code=0):
    """Run a command, and return its output on one line."""
    result = stand.call(*map(str, arguments))
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


def edit_state(embedded, name, edit):
    with closing(Database(embedded.store, timeout=5)) as database:
        ledgers = EmbeddedLedgerStore(database, lambda: datetime.now(UTC))
        record = ledgers.read(name)
        ledgers.write(name, edit(record.document), record.version)


def set_local_clock(monkeypatch, shift):
    monkeypatch.setattr(SystemClock, "now", lambda _: datetime.now(UTC) + shift)


def vault_twin(embedded, **options):
    """Return a stand with the same targets and audit trail, whose `vault.toml` uses Vault."""
    text = embedded.path.read_text()
    twin = Stand(embedded.folder, embedded.sandbox, embedded.times)
    twin.path = embedded.folder / "vault.toml"
    twin.write(**options)
    embedded.path.write_text(text)
    return twin
