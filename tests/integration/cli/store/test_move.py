"""`rotator store move` and `rotator store move-to-vault`, and the page that describes them."""

import json
import os
import re
import shlex
import uuid
from contextlib import closing
from datetime import UTC, datetime, timedelta

import hvac
import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.embedded.database import DATABASE_NAME, Database
from rotator.adapters.embedded.files import StoreDirectory
from rotator.adapters.embedded.ledger_store import EmbeddedLedgerStore
from rotator.adapters.embedded.transfer import MovingStore
from rotator.adapters.vault import VaultLedgerStore, VaultSecretStore
from rotator.config.schema import StoreConfig
from rotator.core.monitoring.liveness import LastRun
from rotator.engine.storage.liveness import LIVENESS_DOCUMENT
from rotator.errors import TransientError
from rotator.ports import LedgerRecord
from rotator.resources import find_shipped_file
from rotator.services.store_move.references import rebase_parts
from tests.integration.embedded.harness import GROUP, edit_state, run, vault_twin
from tests.support.docs.guides import section_of
from tests.support.stand import FIELD


def rotate_twice(embedded):
    """Give the target a served key and an old key, and return both."""
    run(embedded, "rotate", "billing-api")
    old = embedded.value()
    run(embedded, "rotate", "billing-api")
    return old, embedded.value()


def list_customers(stand):
    """Return the table of customers, without the ages that grow during a test."""
    return re.sub(r"\w+ ago|just now", "", run(stand, "customer", "list"))


def documented_commands(section):
    pages = [find_shipped_file(f"docs/{name}.md") for name in ("embedded-store", "vault")]
    text = section_of("".join(page.read_text() for page in pages), section)
    commands = [shlex.split(line) for line in re.findall(r"^ *rotator (.+)$", text, re.MULTILINE)]
    assert commands
    return commands


def fail_on_call(monkeypatch, owner, method, number, error):
    original, calls = getattr(owner, method), []

    def failing(*arguments):
        calls.append(arguments)
        if len(calls) == number:
            raise error
        return original(*arguments)

    monkeypatch.setattr(owner, method, failing)


# --- to another directory ------------------------------------------------------------------------


def test_a_moved_store_continues_in_a_linked_directory_and_the_old_one_is_closed(
    embedded, monkeypatch
):
    old_key, key = rotate_twice(embedded)
    embedded.file().write_text(embedded.file().read_text() + "# note\nOTHER=1\n")
    private, link = embedded.folder / "private", embedded.folder / "link"
    private.mkdir()
    link.symlink_to(private)
    if os.geteuid() == 0:
        os.chown(private, 61000, 61000)
    (command,) = documented_commands("Move to another directory")
    command = [word.replace("/var/lib/rotator", str(link)) for word in command]

    monkeypatch.delenv("STAND_MANAGEMENT_KEY")  # Root may not have it, and a move does not use it.
    management_key = embedded.environment.pop("STAND_MANAGEMENT_KEY")
    assert "add --yes" in run(embedded, "store", "move", link, code=1)
    assert list(private.iterdir()) == []
    assert "loses its key after the next rotation" in run(embedded, *command)
    embedded.environment["STAND_MANAGEMENT_KEY"] = management_key

    new_file = link / embedded.file().relative_to(embedded.store)
    assert new_file.read_bytes() == embedded.file().read_bytes()
    assert {path.stat().st_uid for path in private.rglob("*")} == {private.stat().st_uid}
    assert "store move" in [event.get("command") for event in embedded.events()]
    assert "already moved" in run(embedded, *command)
    assert "already moved" in run(embedded, "store", "move", embedded.folder / "third", code=3)
    for database in embedded.store.glob("rotator.db*"):
        database.unlink()
    for arguments in (["status"], ["rotate", "billing-api"], ["run", "--once"]):
        assert f"moved to {link}" in run(embedded, *arguments, code=1)
    assert not (embedded.store / "rotator.db").exists()

    embedded.path.write_text(embedded.path.read_text().replace(str(embedded.store), str(link)))
    run(embedded, "rollback", "billing-api")
    assert old_key in new_file.read_text()
    assert embedded.value() == key
    assert len(embedded.issued()) == 2


def test_a_move_refuses_unusable_destinations_and_leaves_the_store_open(embedded):
    new = embedded.folder / "new"
    assert "no state to move" in run(embedded, "store", "move", new, "--yes", code=2)
    run(embedded, "rotate", "billing-api")
    other = new / "secret/apps/billing-api.env"
    other.parent.mkdir(parents=True)
    other.write_text("THEIRS=1\n")
    (embedded.folder / "dangling").symlink_to("nowhere")
    for destination, code, message in (
        (new, 3, "already has other data"),
        (embedded.store, 2, "already in"),
        (embedded.store / "inner", 2, "inside the old store"),
        (embedded.path, 2, "not a directory"),
        (embedded.folder / "dangling", 2, "not a directory"),
    ):
        assert message in run(embedded, "store", "move", destination, "--yes", code=code)
    assert other.read_text() == "THEIRS=1\n"
    run(embedded, "rotate", "billing-api")


def test_a_move_does_not_overwrite_another_store(embedded):
    run(embedded, "rotate", "billing-api")
    other = embedded.folder / "other"
    with closing(Database(other, timeout=5)) as database:
        EmbeddedLedgerStore(database, lambda: datetime.now(UTC)).write("installation", {}, 0)
    assert "rotator.db" in run(embedded, "store", "move", other, "--yes", code=3)


def test_a_move_refuses_while_a_daemon_runs_or_a_claim_is_open(embedded):
    run(embedded, "rotate", "billing-api")
    move = ("store", "move", embedded.folder / "new", "--yes")
    edit_state(embedded, "targets/billing-api", lambda ledger: ledger | {"claim": {}})
    assert "operation on billing-api is in progress" in run(embedded, *move, code=3)
    now = datetime.now(UTC)
    running = LastRun(at=now, host="host", next_at=now + timedelta(minutes=5))
    edit_state(embedded, LIVENESS_DOCUMENT, lambda _: running.to_json())
    assert "stop it first" in run(embedded, *move, code=3)
    assert not (embedded.folder / "new").exists()


def test_a_claim_that_is_acquired_during_the_confirmation_stops_the_move(embedded, monkeypatch):
    run(embedded, "rotate", "billing-api")

    def claim_and_confirm(*_, **__):
        edit_state(embedded, "targets/billing-api", lambda ledger: ledger | {"claim": {}})
        return True

    monkeypatch.setattr("rotator.cli.commands.store.is_confirmed", claim_and_confirm)
    assert "in progress" in run(embedded, "store", "move", embedded.folder / "new", code=3)
    assert not (embedded.store / "moved.json").exists()


@pytest.mark.parametrize("step", [2, 4], ids=["secret's file", "final marker"])
def test_an_interrupted_move_to_a_directory_can_be_repeated(embedded, monkeypatch, step):
    run(embedded, "rotate", "billing-api")
    new = embedded.folder / "new"
    fail_on_call(monkeypatch, StoreDirectory, "install", step, OSError(28, "full"))
    assert "not finished" in run(embedded, "store", "move", new, "--yes", code=1)
    assert "not finished" in run(embedded, "rotate", "billing-api", code=1)
    assert "verified" in run(embedded, "store", "move", new, "--yes")
    assert embedded.value() in (new / "secret/apps/billing-api.env").read_text()


# --- to Vault ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_documented_move_to_a_real_vault_keeps_everything(embedded, real_vault, monkeypatch):
    # A real Vault needs the real time, and around midnight UTC no spending report would be stored.
    monkeypatch.setattr("rotator.engine.usage.is_near_daily_reset", lambda _: False)
    prefix, names = uuid.uuid4().hex, ["billing-api", "held"]
    embedded.write(names, more=GROUP)
    twin = vault_twin(embedded, names=names, more=GROUP, vault=real_vault.address)
    for path in (embedded.path, twin.path):
        path.write_text(path.read_text().replace('"secret/', f'"secret/{prefix}/'))
    file = embedded.store / f"secret/{prefix}/apps/billing-api.env"
    for customer in ("acme", "globex"):
        run(embedded, "customer", "add", customer)
    run(embedded, "customer", "suspend", "globex")
    run(embedded, "run", "--once")
    old_key = re.search(r"sk-or-[\w-]+", file.read_text())[0]
    run(embedded, "rotate", "billing-api")
    run(embedded, "hold", "held", "--why", "migration")
    run(embedded, "run", "--once")
    with closing(Database(embedded.store, timeout=5)) as database:
        source = EmbeddedLedgerStore(database, lambda: datetime.now(UTC))
        targets = (*names, "customers/acme", "customers/globex")
        before = {name: source.read(f"targets/{name}").document for name in targets}
        spending = source.read("spend/so-far").document
    assert before["billing-api"]["retiring"]
    assert before["held"]["hold"]
    assert before["customers/globex"]["paused"]
    keys, customers = json.dumps(embedded.issued(), default=str), list_customers(embedded)

    admin = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    kv = admin.secrets.kv.v2

    def read(path):
        return kv.read_secret_version(f"{prefix}/{path}", raise_on_deleted_version=True)["data"]

    for number in range(3):
        kv.create_or_update_secret(f"{prefix}/apps/billing-api", {"THEIRS": number})
    admin.sys.create_or_update_policy(prefix, twin.call("vault-policy").stdout)
    token = admin.auth.token.create(policies=[prefix], ttl="1h")["auth"]["client_token"]
    embedded.environment["STAND_VAULT_TOKEN"] = twin.environment["STAND_VAULT_TOKEN"] = token
    monkeypatch.chdir(embedded.folder)
    for command in documented_commands("Move to Vault"):
        run(embedded, *command)
    assert spending is not None
    assert read("rotator/spend/so-far")["data"] == spending

    run(twin, "run", "--once")
    assert json.dumps(embedded.issued(), default=str) == keys
    assert list_customers(twin) == customers
    for name, ledger in before.items():
        copy = read(f"rotator/targets/{name}")
        assert copy["metadata"]["version"] == 1, "the first reconcile found something to record"
        for part in ("retiring", "hold", "paused"):
            assert copy["data"][part] == ledger[part]
    roster = read(f"rotator/groups/customers/secret/{prefix}/customers")
    assert roster["data"]["writes"]["version"] == roster["metadata"]["version"]
    run(twin, "rollback", "billing-api")
    assert read("apps/billing-api")["data"] == {"THEIRS": 2, FIELD: old_key}
    run(twin, "customer", "resume", "globex")
    assert not any(key["disabled"] for key in embedded.issued().values())
    assert f"moved to Vault at {real_vault.address}" in run(embedded, "status", code=1)
    run(twin, "audit", "verify", "--ledgers")
    admin.adapter.close()


@pytest.mark.table
@pytest.mark.parametrize(
    ("owner", "number"), [(VaultSecretStore, 2), (VaultLedgerStore, 1), (VaultLedgerStore, 2)]
)
def test_an_interrupted_move_to_vault_can_be_repeated(embedded, monkeypatch, owner, number):
    old_key, key = rotate_twice(embedded)
    twin = vault_twin(embedded)
    move = ("store", "move-to-vault", twin.path, "--yes")
    fail_on_call(monkeypatch, owner, "write", number, TransientError("vault", "write", "sealed"))
    assert "not finished" in run(embedded, *move, code=1)
    run(twin, "rotate", "billing-api", code=3)
    assert "verified" in run(embedded, *move)
    versions = embedded.sandbox.vault.secrets["apps/billing-api"].values()
    assert [version.data[FIELD] for version in versions] == [old_key, key]
    run(twin, "rollback", "billing-api")
    assert twin.value() == old_key


def test_a_move_to_vault_refuses_before_it_changes_anything(embedded):
    run(embedded, "rotate", "billing-api")
    twin = vault_twin(embedded)
    move = ("store", "move-to-vault", twin.path, "--yes")
    assert "no [vault] table" in run(embedded, *move[:2], embedded.path, code=2)
    assert "no [store] table" in run(twin, *move, code=2)
    twin.put("theirs")
    assert f"different data at secret/apps/billing-api#{FIELD}" in run(embedded, *move, code=3)
    twin.install()
    assert "already has an installation" in run(embedded, *move, code=3)
    twin.write(["other"])
    assert "changes the target billing-api" in run(embedded, *move, code=2)
    embedded.environment["STAND_VAULT_TOKEN"] = twin.least_token()
    twin.write()
    assert "needs create, read and update" in run(embedded, *move, code=3)
    assert twin.value() == "theirs"
    run(embedded, "rotate", "billing-api")


def test_an_old_key_is_not_written_to_a_field_that_already_serves_the_current_key(embedded):
    _, key = rotate_twice(embedded)
    twin = vault_twin(embedded)
    twin.put(key)
    assert "cannot restore" in run(embedded, "store", "move-to-vault", twin.path, "--yes")
    assert len(embedded.sandbox.vault.secrets["apps/billing-api"]) == 1


def test_an_edit_before_the_move_is_noticed_in_vault(embedded):
    run(embedded, "rotate", "billing-api")
    previous = embedded.served()
    embedded.put(embedded.make_key())
    twin = vault_twin(embedded)
    run(embedded, "store", "move-to-vault", twin.path, "--yes")
    run(twin, "run", "--once")
    ledger = embedded.sandbox.vault.read("rotator/targets/billing-api")["data"]
    assert ledger["served"]["hash"] == embedded.served()
    assert [key["hash"] for key in ledger["retiring"]] == [previous]


@pytest.mark.table
@pytest.mark.parametrize("command", ["move", "move-to-vault"])
def test_an_old_file_can_be_watched_as_the_move_advises(embedded, command):
    run(embedded, "rotate", "billing-api")
    new = embedded.folder / "new"
    moved = embedded if command == "move" else vault_twin(embedded)
    output = run(embedded, "store", command, new if command == "move" else moved.path, "--yes")
    text = moved.path.read_text().replace(str(embedded.store), str(new))
    setting = f'imported_from = ["{embedded.file()}"]'
    moved.path.write_text(text.replace("[[target]]", f"[[target]]\n{setting}"))
    run(moved, "rotate", "billing-api")
    assert f"The old key is still in {embedded.file()}" in run(moved, "status", code=3)
    assert "`imported_from`" in output


def test_a_chunked_document_refers_to_the_copies_of_its_parts():
    assert rebase_parts({"parts": [7, 9], "targets": {}}) == {"parts": [1, 1], "targets": {}}


def test_a_store_on_which_rotator_has_not_run_yet_moves_to_a_directory_but_not_to_vault(embedded):
    key, new = embedded.make_key(), embedded.folder / "new"
    embedded.put(key)
    twin = vault_twin(embedded)
    with closing(
        MovingStore(StoreConfig.model_construct(path=embedded.store), SystemClock(), ())
    ) as store:
        store.database.directory.create_file_if_missing(DATABASE_NAME)
        store.import_edits(["secret/apps/billing-api"])  # This is what `init` leaves behind.
    assert "run --once" in run(embedded, "store", "move-to-vault", twin.path, "--yes", code=2)
    run(embedded, "store", "move", new, "--yes")
    assert key in (new / "secret/apps/billing-api.env").read_text()


@pytest.mark.parametrize("command", ["move", "move-to-vault"])
def test_a_repeated_move_fails_if_the_copy_is_gone(embedded, monkeypatch, command):
    run(embedded, "rotate", "billing-api")
    new = embedded.folder / "new"
    move = ("store", command, new if command == "move" else vault_twin(embedded).path, "--yes")
    run(embedded, *move)
    assert "already moved" in run(embedded, *move)
    if command == "move":
        (new / DATABASE_NAME).unlink()
    else:
        empty = LedgerRecord(0, None, datetime.now(UTC), document=None)
        monkeypatch.setattr(VaultLedgerStore, "read", lambda *_: empty)
    output = run(embedded, *move, code=3)
    assert "the copy is no longer there" in output
    assert "Do not delete" in output


@pytest.mark.parametrize("command", ["status", "store move new --dry-run"])
def test_a_read_only_command_records_a_manual_edit_and_leaves_the_file_alone(embedded, command):
    run(embedded, "rotate", "billing-api")
    edited = embedded.file().read_bytes() + b"OTHER=1\n"
    embedded.file().write_bytes(edited)
    new = embedded.folder / "new"
    run(embedded, *(new if word == "new" else word for word in command.split()))
    with closing(
        MovingStore(StoreConfig.model_construct(path=embedded.store), SystemClock(), ())
    ) as store:
        assert list(store.list_files().values()) == [edited]
    assert embedded.file().read_bytes() == edited
    assert not new.exists()


@pytest.mark.parametrize("has_other_files", [False, True])
def test_git_ignores_the_new_store_unless_that_hides_other_files(embedded, has_other_files):
    run(embedded, "rotate", "billing-api")
    (embedded.folder / ".git").mkdir()
    new = embedded.folder / "new"
    if has_other_files:
        new.mkdir(0o700)
        (new / "app.py").touch()
    output = run(embedded, "store", "move", new, "--yes")
    assert ("keys could be committed" in output) is has_other_files
    assert [file.read_text() for file in new.glob(".gitignore")] == ["*\n"] * (not has_other_files)
