"""Commands on one target search the embedded store, and read only the targets that share a key."""

import json
import os
import re
import sqlite3
from collections import Counter
from contextlib import closing

import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.embedded.database import Database
from rotator.adapters.embedded.ledger_store import EmbeddedLedgerStore
from rotator.adapters.embedded.secret_store import EmbeddedSecretStore
from rotator.core.target import SecretRef
from rotator.engine.observation.observe import observe
from rotator.engine.observation.peer_ledgers import select_possible_peers
from rotator.errors import STORE, TransientError
from rotator.secret import Secret, SecretFields
from rotator.wiring import create_runtime
from rotator.wiring.mode import Mode

pytestmark = pytest.mark.slow

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/apps/customers/{member}"
policy = "standard"
key = { limit = 20, limit_reset = "monthly" }
"""
ANN, BOB, CAT = NAMES = ("customers/ann", "customers/bob", "customers/cat")
TIMES = re.compile(r'"\d{4}-\d\d-\d\dT[^"]+"|"age[a-z_]*": [\d.]+')
STORED, PASTED = (f"sk-or-v1-{digit * 64}" for digit in "ab")


@pytest.fixture
def fleet(embedded):
    """An installation with three customers, each of whom has a key."""
    embedded.write((), more=GROUP)
    run(embedded, "customer", "add", "ann", "bob", "cat")
    return embedded


@pytest.fixture
def reads(fleet, monkeypatch):
    """Counts the searches, and each customer's reads of the ledger and of the secret."""
    counts = Counter()

    def count(store, method, label):
        original = getattr(store, method)

        def counted(self, subject, *arguments):
            counts.update(label(subject))
            return original(self, subject, *arguments)

        monkeypatch.setattr(store, method, counted)

    def customers_in(path):
        return [name for name in NAMES if path.endswith(name)]

    count(EmbeddedLedgerStore, "read", customers_in)
    count(EmbeddedSecretStore, "read", customers_in)
    count(EmbeddedSecretStore, "metadata", customers_in)
    count(EmbeddedSecretStore, "search_ledgers", lambda _: ["searches"])
    return counts


def run(stand, *arguments, given=""):
    """Run a command that must succeed. `leaked` gets `given` as its input."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("rotator.cli.commands.leaked.command.read_input", given.encode)
        result = stand.call(*arguments)
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


def test_commands_on_one_customer_read_no_other_customer(fleet, reads):
    fleet.file(BOB).write_text(f"# edited\n{fleet.file(BOB).read_text()}")
    fleet.file(CAT).unlink()
    for command in (
        "status ann",
        "plan ann",
        "rotate ann --dry-run",
        "rotate ann",
        "rollback ann",
        "rotate ann --compromised",
        "leaked --yes",
        "customer suspend ann",
    ):
        reads.clear()
        output = run(fleet, *command.split(), given=fleet.value(ANN))
        assert "could not check" not in output
        assert reads.pop("searches", 0) <= 1
        assert set(reads) == {ANN}, command
    assert not fleet.works(fleet.value(ANN))


def test_a_command_on_several_customers_searches_once(fleet, reads):
    run(fleet, "customer", "suspend", "ann", "bob", "--yes")
    assert (reads["searches"], reads[CAT]) == (1, 0)


def test_only_commands_that_observe_few_targets_get_the_search(embedded):
    for mode, searches in ((Mode.STATUS, True), (Mode.RUN, False), (Mode.RUN_ONCE, False)):
        with closing(create_runtime(embedded.config(), mode=mode)) as runtime:
            assert (runtime.context(read_installation=False).key_search is not None) is searches


@pytest.mark.parametrize("noticed_by", [(), ("status",), ("run", "--once")])
def test_a_leaked_key_is_also_replaced_in_the_file_that_it_was_pasted_into(
    fleet, reads, noticed_by
):
    """`status` imports the edit into the database, and `run` also records it in the ledger."""
    key = fleet.value(ANN)
    before = fleet.file(BOB).stat()
    fleet.put(key, BOB)
    os.utime(fleet.file(BOB), ns=(before.st_atime_ns, before.st_mtime_ns))
    if noticed_by:
        fleet.call(*noticed_by)
    reads.clear()
    assert "could not check" not in run(fleet, "leaked", "--yes", given=key)
    assert not fleet.works(key)
    assert all(fleet.works(fleet.value(name)) for name in NAMES)
    assert reads[CAT] == 0


def test_the_owner_of_a_leaked_key_without_a_marker_is_found(fleet, reads):
    key = fleet.make_key()
    fleet.put(key, BOB)
    run(fleet, "leaked", "--yes", given=key)
    assert (fleet.works(key), fleet.works(fleet.value(BOB))) == (False, True)
    assert set(reads) == {BOB, "searches"}


def test_a_suspension_leaves_a_key_enabled_that_was_pasted_into_another_file(fleet):
    key = fleet.value(ANN)
    fleet.put(key, BOB)
    assert f"rotator rotate {BOB}" in fleet.call("customer", "suspend", "ann").output
    assert fleet.works(key)


def test_every_target_is_read_if_the_search_fails(fleet, reads, monkeypatch):
    def fail(*_):
        raise TransientError(STORE, "search", "disk error")

    monkeypatch.setattr(EmbeddedSecretStore, "search_fields", fail)
    key = fleet.value(ANN)
    fleet.put(key, BOB)
    run(fleet, "leaked", "--yes", given=key)
    assert (fleet.works(key), fleet.works(fleet.value(BOB))) == (False, True)
    assert reads[CAT]


def test_leaked_warns_about_a_file_that_is_being_written(fleet, monkeypatch):
    monkeypatch.setattr("rotator.adapters.embedded.secret_store._EDITOR_SECONDS", 3600)
    fleet.file(BOB).write_text("")
    output = run(fleet, "leaked", "--yes", given=fleet.value(ANN))
    assert f"could not check {BOB}," in output


def test_a_search_supplies_the_keys_that_prove_the_account(fleet):
    """If all of a target's keys are missing, only other keys show that they were deleted."""
    with closing(create_runtime(fleet.config(), mode=Mode.STATUS)) as runtime:
        context, targets = runtime.load_targets(runtime.context())
        (selected,) = select_possible_peers(context, targets, names=[ANN])
        snapshot = observe(context, selected).snapshot
    assert set(snapshot.canary_keys) == {fleet.served(BOB), fleet.served(CAT)}


def test_the_status_of_a_shared_key_is_the_same_without_the_search(fleet, monkeypatch):
    fleet.put(fleet.value(ANN), BOB)
    fleet.call("run", "--once")

    def report():
        results = (fleet.call(command, ANN, "--json") for command in ("status", "plan"))
        return [
            (result.exit_code, TIMES.sub("", json.dumps(json.loads(result.stdout)["targets"])))
            for result in results
        ]

    searched = report()
    assert all(BOB in targets for _, targets in searched)
    monkeypatch.setattr("rotator.engine.observation.peer_ledgers._locate_keys", lambda _: None)
    assert searched == report()


@pytest.mark.parametrize("max_lookups", [1, 200])
def test_check_observes_once_for_the_named_customer_and_for_all(fleet, monkeypatch, max_lookups):
    monkeypatch.setattr("rotator.services.status.customers.MAX_CUSTOMER_LOOKUPS", max_lookups)
    observed = []
    monkeypatch.setattr(
        "rotator.services.status.observation.observe",
        lambda context, target, **options: (
            observed.append(target.name) or observe(context, target, **options)
        ),
    )
    output = run(fleet, "check", ANN)
    assert f"{ANN}: its key is enabled" in output
    assert "3 targets with a working key" in output
    assert sorted(observed) == (list(NAMES) if max_lookups > len(NAMES) else [ANN])


def damage(database, path):
    with closing(sqlite3.connect(database.path)) as connection, connection:
        connection.execute("UPDATE versions SET document = '{' WHERE path = ?", (path,))


def replace_with_link(file):
    file.rename(file.with_name("elsewhere"))
    file.symlink_to("elsewhere")


@pytest.fixture
def database(tmp_path):
    with closing(Database(tmp_path / "store", timeout=30)) as database:
        yield database


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        (lambda _: None, {STORED}),
        (lambda file: file.unlink(), {STORED}),
        (lambda file: file.write_text(f"KEY={PASTED}\n"), {STORED, PASTED}),
        (lambda file: file.write_text(f'KEY="Bearer {PASTED} {STORED}"\n'), {STORED, PASTED}),
        (lambda file: file.write_text(f"{file.read_text()}KEY={PASTED}\n"), {STORED, PASTED}),
        (lambda file: file.write_text(f"KEY={STORED}\nOTHER={PASTED}\n"), {STORED}),
        (lambda file: file.write_text("KEY=another-format\n"), {STORED, "another-format"}),
        (lambda file: file.write_text(f'KEY="{PASTED}\n'), None),
        (lambda file: file.write_bytes(b"\xff"), None),
        (replace_with_link, None),
        (lambda file: replace_with_link(file.parent), None),
    ],
)
def test_a_search_finds_the_keys_of_a_field_and_changes_nothing(database, edit, expected):
    clock = SystemClock()
    store = EmbeddedSecretStore(database, clock.now, clock)
    store.write("secret/app", SecretFields({"KEY": "an earlier version"}), 0)
    store.write("secret/app", SecretFields({"KEY": STORED}), 1)
    edit(store.locate_file("secret/app"))
    field = SecretRef("secret/app", "KEY")
    digests = store.search_fields([field])[field]
    assert (digests and set(digests)) == (expected and {Secret(key).sha256() for key in expected})
    with database.reading("count") as connection:
        assert connection.execute("SELECT count(*) FROM versions").fetchone() == (2,)


def test_a_search_covers_new_files_and_reports_damaged_versions_as_unknown(database):
    clock = SystemClock()
    store = EmbeddedSecretStore(database, clock.now, clock)
    ledgers = EmbeddedLedgerStore(database, clock.now)
    store.write("secret/damaged", SecretFields({"KEY": STORED}), 0)
    store.locate_file("secret/new").write_text(f"KEY={PASTED}\n")
    ledgers.write("targets/damaged", {}, 0)
    ledgers.write("targets/group/id", {"served": {"hash": "earlier"}}, 0)
    ledgers.write("targets/group/id", {"served": {"hash": "a"}, "retiring": [{"hash": "b"}]}, 1)
    ledgers.write("usage", {"hash": "not in a ledger"}, 0)
    damage(database, "secret/damaged")
    damage(database, "targets/damaged")
    fields = [SecretRef(path, "KEY") for path in ("secret/damaged", "secret/new", "no/folder")]
    assert list(store.search_fields(fields).values()) == [None, (Secret(PASTED).sha256(),), ()]
    assert store.search_ledgers("targets/") == {"damaged": None, "group/id": ("a", "b")}
