"""Record what this version stores: ``python -m tests.compatibility.record_state VERSION``.

A real daemon and real commands bring one target into each stage of its lifecycle, and customers
get each kind of setting. The resulting documents, the audit trail and the example configuration
are written to ``fixtures/release-VERSION/``, together with a small embedded store and its backup.
All keys come from the sandbox.
"""

import gzip
import json
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from rotator.sandbox.server import Sandbox
from tests.support.clock import ShiftedClock
from tests.support.embedded import EmbeddedStand
from tests.support.paths import ROOT
from tests.support.releases.stages import Program, UpgradeScenario
from tests.support.releases.stored_state import (
    EMBEDDED_TARGETS,
    GROUP,
    fixtures_of,
    install_embedded_store,
)
from tests.support.scenarios.unmanaged import make_key, monitor_unmanaged_keys
from tests.support.stand import Stand, eventually

STATE = "rotator/"

CUSTOMER_COMMANDS = (
    "customer add trial --limit 20 --until 2099-01-15",
    "customer add raised --limit 20",
    "customer set raised --limit 100 --until 2099-01-01",
    "customer add with-pack --limit 20",
    "customer credit with-pack --amount 5 --expires period_end --id pack-1",
    "customer add prepaid --limit 20/never",
    "customer credit prepaid --amount 5 --expires never --id payment-1",
)


def hide_temporary_path(text: str, stand: Stand) -> str:
    """Replace the stand's directory, which ledgers record in the audit trail's name."""
    return text.replace(str(stand.folder), "/var/log/rotator")


def disable_revoked_key_again(stand: Stand) -> None:
    """Let the rule disable an unmanaged key that was enabled after its revocation."""
    key = make_key(stand, "leaked", limit=10)
    stand.sandbox.account.spend(key, 10)
    stand.write([], more='[unmanaged_keys]\nover_limit = "disable"\n')
    program = Program(stand)
    program.do("run --once")
    program.do(f"keys disable {key}")
    stand.sandbox.account.set_disabled(key, disabled=False)
    program.do("run --once")


def bring_to_stages(stand: Stand) -> None:
    """Leave the sandbox's Vault with a document of each kind."""
    disable_revoked_key_again(stand)
    stand.sandbox.account.spend(make_key(stand, "runaway"), 60)
    stand.write([])
    monitor_unmanaged_keys(stand)
    Program(stand).do("run --once")
    program, scenario = Program(stand), UpgradeScenario(stand, 'watch = "1s"', customers=True)
    daemon = scenario.begin(program)
    with scenario.applications() as applications:
        eventually(
            lambda: len(applications.report().calls_by_key) >= len(scenario.calling), "first calls"
        )
        scenario.bring_to_stages(program, daemon)
    for command in CUSTOMER_COMMANDS:
        program.do(command)
    program.do("rotate in-grace --compromised")
    program.do("keys limit --default 5/month --over-limit disable --yes")


def save(stand: Stand, folder: Path) -> None:
    """Write the stored documents, the audit trail and the example configuration."""
    vault = stand.sandbox.vault
    for path in vault.secrets:
        if path.startswith(STATE):
            # `restore` derives a target's name from its file, and a slash would make it a customer.
            name = path.removeprefix(STATE).replace("targets/customers/", "targets/customer-")
            file = folder / "state" / f"{name}.json"
            file.parent.mkdir(parents=True, exist_ok=True)
            text = json.dumps(vault.read(path)["data"], indent=2) + "\n"
            file.write_text(hide_temporary_path(text, stand), encoding="utf-8")
    shutil.copy(stand.audit, folder / "audit.jsonl")
    shutil.copy(ROOT / "config.example.toml", folder)


def record_embedded_store(stand: EmbeddedStand, folder: Path) -> None:
    """Use an embedded store, and write its files and an SQL dump of its database to `folder`."""
    program = Program(stand)
    # This leaves a deferred rotation. It comes first, so that it rotates no other target.
    stand.write([], more=GROUP)
    for command in ("customer add paused", "customer suspend paused", "rotate --all --yes"):
        program.do(command)
    stand.write(EMBEDDED_TARGETS, more=GROUP)
    stand.put(stand.make_key(), "imported")
    for command in (
        "run --once",
        "rotate imported",
        "rotate created --compromised",
        "customer add acme --limit 20",
        "customer add prepaid --limit 20/never",
        "customer credit prepaid --amount 5 --expires never --id payment-1",
    ):
        program.do(command)
    shutil.copytree(stand.store / "secret", folder / "secret", dirs_exist_ok=True)
    with closing(sqlite3.connect(stand.store / "rotator.db")) as database:
        # A dump omits the header fields, which identify the file and its schema.
        pragmas = [
            f"PRAGMA {name} = {database.execute(f'PRAGMA {name}').fetchone()[0]};"
            for name in ("application_id", "user_version", "journal_mode")
        ]
        dump = "\n".join([*pragmas, *database.iterdump(), ""])
    (folder / "rotator.sql").write_text(hide_temporary_path(dump, stand), encoding="utf-8")


def record_backup(stand: EmbeddedStand, folder: Path) -> None:
    """Back up the embedded store that is recorded in `folder`, and write the backup beside it.

    The store is rebuilt from its dump, because the original names a temporary directory.
    """
    install_embedded_store(stand, folder)
    backup = stand.folder / "backup.db"
    Program(stand).do(f"store backup {backup}")
    (folder / "backup.db.gz").write_bytes(gzip.compress(backup.read_bytes(), mtime=0))


def main(release: str) -> None:
    times = ShiftedClock()
    # No seed, so that a test that restores this state is not issued the same keys again.
    with TemporaryDirectory() as folder, Sandbox(now=times) as sandbox:
        stand = Stand(Path(folder), sandbox, times)
        try:
            bring_to_stages(stand)
            save(stand, fixtures_of(release))
        finally:
            stand.close()
    for record in (record_embedded_store, record_backup):
        with TemporaryDirectory() as folder, Sandbox(now=times) as sandbox:
            embedded = EmbeddedStand(Path(folder), sandbox, times)
            try:
                record(embedded, fixtures_of(release) / "embedded")
            finally:
                embedded.close()


if __name__ == "__main__":
    main(sys.argv[1])
