"""`rotator store restore` leaves every application working, and gives no revoked access back."""

import hashlib
import json
import shutil
import threading
from contextlib import contextmanager
from datetime import timedelta

import pytest

from rotator.adapters.embedded.database import Database
from rotator.errors import TransientError
from rotator.services.store_backup import restore
from rotator.services.store_backup.backup import back_up_to_file
from tests.integration.embedded.harness import GROUP, run, set_local_clock
from tests.support.embedded import EmbeddedStand
from tests.support.stand import FIELD

NAME = "billing-api"

LOSSES = ["store", "database"]


def digest(key):
    return hashlib.sha256(key.encode()).hexdigest()


class Scenario:
    """A store, its backup, and a clock that advances for rotator and OpenRouter together."""

    def __init__(self, stand: EmbeddedStand, monkeypatch) -> None:
        self.stand = stand
        self.backup = stand.folder / "backup.db"
        self.application = stand.folder / "application.json"
        self.pushed = stand.folder / "pushed"
        self._monkeypatch = monkeypatch

    def run(self, command, code=0):
        return run(self.stand, *command.split(), code=code)

    def back_up(self):
        run(self.stand, "store", "backup", self.backup, "--force")

    def restore(self, *, lose="store", code=0):
        """Lose the store, its database or nothing, restore the backup, and return the output."""
        if lose == "store":
            shutil.rmtree(self.stand.store)
        elif lose == "database":
            (self.stand.store / "rotator.db").write_bytes(b"damaged" * 1000)
        return run(self.stand, "store", "restore", self.backup, "--yes", code=code)

    def run_after(self, *days, code=0):
        """Advance the clock by each number of days, and let the schedule run."""
        for count in days:
            self.stand.times.shift += timedelta(days=count)
            set_local_clock(self._monkeypatch, self.stand.times.shift)
            self.run("run --once", code)

    def remove_old_keys(self):
        """Let enough time pass for idle old keys to be disabled, and then deleted."""
        self.run_after(2, 8)

    def existing(self):
        return {key_hash for key_hash, key in self.stand.issued().items() if not key["deleted"]}

    def working(self, name):
        """Return the hashes of the keys of a target that OpenRouter accepts."""
        return {
            key_hash
            for key_hash, key in self.stand.issued().items()
            if f"/{name}/" in key["name"] and self.stand.sandbox.account.works(key_hash)
        }

    def assert_no_orphans(self):
        targets = self.stand.document("status", "--all")["targets"]
        keys = (key for target in targets for key in (target["served"], *target["retiring"]))
        assert self.existing() <= {key["hash"] for key in keys if key}

    def add_application_file(self):
        self.application.write_text(json.dumps({"key": self.stand.value()}))
        self.configure(f'files = ["{self.application}"]')

    def add_push_hook(self):
        call = json.dumps(["sh", "-c", f"(cat; echo) >> {self.pushed}"])
        self.configure(f'[[hook]]\non = "published"\npush = true\ntargets = ["{NAME}"]')
        self.configure(f"call = {call}")

    def configure(self, line):
        self.stand.path.write_text(f"{self.stand.path.read_text()}{line}\n")

    def application_key(self):
        return json.loads(self.application.read_text())["key"]


@pytest.fixture
def scenario(embedded, monkeypatch):
    return Scenario(embedded, monkeypatch)


@pytest.fixture
def served(scenario):
    """A scenario with one target, whose first key is in the backup."""
    scenario.run("run --once")
    scenario.back_up()
    return scenario


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 6])
def test_one_command_restores_a_store_that_was_lost_after_further_rotations(scenario, count):
    stand, names = scenario.stand, [f"app-{number}" for number in range(count)]
    stand.write(names)
    scenario.run("run --once")
    scenario.back_up()
    scenario.run("rotate --all")
    scenario.remove_old_keys()
    scenario.run("rotate --all")
    in_use = [stand.value(name) for name in names]
    assert len(scenario.existing()) == 2 * count, "the keys in the backup are deleted"

    output = scenario.restore()

    assert "Issued a new key" in output
    assert "`rotator service install`" in output, "a new machine has no schedule"
    assert "was missing" not in stand.call("status").output, "a restore is no incident"
    assert all(stand.works(key) for key in (*in_use, *map(stand.value, names)))
    scenario.assert_no_orphans()
    assert (stand.store / ".gitignore").exists()
    scenario.remove_old_keys()
    assert scenario.existing() == set(map(stand.served, names))


@pytest.mark.slow
def test_more_than_max_dead_deleted_keys_are_replaced_even_on_hold(scenario):
    stand, names = scenario.stand, [f"app-{number}" for number in range(6)]
    stand.write(names)
    scenario.run("run --once")
    scenario.run("hold app-0 --reason freeze")
    scenario.back_up()
    for name in names:
        stand.sandbox.account.set_deleted(stand.served(name))
    scenario.restore()
    assert all(stand.works(stand.value(name)) for name in names)
    scenario.assert_no_orphans()


@pytest.mark.slow
@pytest.mark.parametrize("lose", LOSSES)
def test_each_backup_that_was_taken_during_rotations_can_be_restored(served, monkeypatch, lose):
    stand, backups, writing = served.stand, [], Database.writing
    config, backing_up = stand.config(), threading.Lock()

    @contextmanager
    def back_up_after_each_commit(database, operation):
        with writing(database, operation) as connection:
            yield connection
        if backing_up.acquire(blocking=False):
            backups.append(stand.folder / f"backup-{len(backups)}.db")
            back_up_to_file(config, config.store, backups[-1], lambda: False)
            backing_up.release()

    with monkeypatch.context() as patch:
        patch.setattr(Database, "writing", back_up_after_each_commit)
        served.run(f"rotate {NAME}")
        served.run(f"rotate {NAME} --compromised --yes")
    distinct = {file.read_bytes(): file for file in backups}.values()
    assert len(distinct) >= 8
    in_use = stand.value()
    revoked = served.existing() - {digest(in_use)}
    for served.backup in distinct:
        served.restore(lose=lose)
        assert stand.works(in_use)
        assert stand.works(stand.value())
        assert lose == "store" or stand.value() == in_use
        assert not revoked & served.working(NAME)
        served.assert_no_orphans()


@pytest.mark.slow
def test_restoring_a_current_backup_changes_no_key(served):
    served.run(f"rotate {NAME}")
    served.back_up()
    key, before = served.stand.value(), served.stand.state()
    served.restore()
    assert (served.stand.value(), served.stand.state()) == (key, before)
    served.run(f"rollback {NAME}")


@pytest.mark.parametrize(
    "damage",
    ["", pytest.param('MODEL="unclosed\n', marks=pytest.mark.slow)],
    ids=["intact", "damaged"],
)
def test_a_surviving_file_keeps_its_newer_key_and_its_readers(served, damage):
    stand = served.stand
    served.run(f"rotate {NAME}")
    served.remove_old_keys()
    newer = stand.value()
    stand.file().write_text(stand.file().read_text() + damage)
    stand.file().chmod(0o640)
    output = served.restore(lose="database", code=3 if damage else 0)
    assert f"newer than the backup: {NAME}" in output
    assert (stand.value(), stand.file().stat().st_mode & 0o777) == (newer, 0o640)
    kept = [file.read_text() for file in stand.store.glob("replaced-*/**/*.env")]
    assert kept == [f"{FIELD}={newer}\n{damage}"] * bool(damage)
    assert served.existing() == {digest(newer)}
    served.run_after(31)
    assert stand.value() != newer, "rotation continues"


@pytest.mark.slow
@pytest.mark.parametrize("lose", LOSSES)
def test_nothing_enables_a_key_that_leaked_after_the_backup(served, lose):
    stand, old = served.stand, served.stand.value()
    served.run(f"rotate {NAME}")
    served.back_up()
    leaked = served.existing()
    served.run(f"rotate {NAME} --compromised --yes")
    assert "disabled keys as possibly leaked" in served.restore(lose=lose)
    assert stand.works(stand.value())
    assert stand.call("rollback", NAME).exit_code != 0
    stand.put(old)
    served.run_after(0)
    assert stand.works(stand.value())
    assert not leaked & served.working(NAME)


@pytest.mark.slow
def test_a_key_that_was_disabled_manually_is_not_replaced_until_the_operator_says_so(served):
    served.run(f"rotate {NAME}")
    for key_hash in served.existing():
        served.stand.sandbox.account.set_disabled(key_hash, disabled=True)
    assert f"`rotator release NAME`: {NAME}" in served.restore(code=3)
    served.stand.call("run", "--once")
    assert not served.working(NAME)
    served.run(f"release {NAME}")
    served.run_after(0)
    assert served.working(NAME) == {served.stand.served()}


@pytest.mark.slow
def test_a_new_key_gets_only_what_the_lost_key_had_left_of_a_lifetime_limit(scenario):
    stand = scenario.stand
    scenario.configure('key = { limit = 10.0, limit_reset = "never" }')
    scenario.run("run --once")
    scenario.back_up()
    stand.sandbox.account.spend(stand.served(), 2)
    scenario.run(f"rotate {NAME}")
    scenario.run(f"retire {NAME}")
    scenario.run_after(8)
    stand.sandbox.account.spend(stand.served(), 7)
    assert scenario.existing() == {stand.served()}
    scenario.restore()
    assert stand.issued()[stand.served()]["limit"] == 1


@pytest.mark.slow
def test_text_around_a_key_survives_its_replacement(served):
    stand = served.stand
    stand.put(f"'Bearer {stand.value()}'")
    served.back_up()
    served.run(f"rotate {NAME}")
    known = set(stand.issued())
    served.restore()
    scheme, key = stand.value().split()
    assert (scheme, stand.works(key), digest(key) in known) == ("Bearer", True, False)


@pytest.mark.slow
def test_any_run_finishes_an_interrupted_restore_safely(scenario, monkeypatch):
    stand = scenario.stand
    stand.write(more=GROUP)
    scenario.add_push_hook()
    scenario.run("run --once")
    scenario.run("customer add acme")
    scenario.back_up()
    scenario.run(f"rotate {NAME}")
    scenario.run("customer end acme")
    pushed = scenario.pushed.read_text().split()

    def fail(*_):
        raise TransientError("openrouter", "list keys", "connection reset")

    monkeypatch.setattr(restore, "reconcile_all_once", fail)
    assert "next run finishes the restore" in scenario.restore(code=1)
    scenario.run_after(0)
    assert scenario.pushed.read_text().split() == [*pushed, stand.value()]
    assert stand.value() not in pushed
    assert not scenario.working("customers/acme")


@pytest.mark.slow
@pytest.mark.parametrize("lose", LOSSES)
def test_no_customer_gets_revoked_access_back(scenario, lose):
    stand = scenario.stand
    stand.write([], more=GROUP)
    scenario.run("customer add active ended suspended resumed stopped")
    scenario.run("customer suspend resumed stopped --yes")
    scenario.back_up()
    scenario.run("customer end ended --yes")
    scenario.run("rotate active")
    scenario.run_after(8, 0)
    assert all(key["deleted"] for key in stand.issued().values() if "/ended/" in key["name"])
    scenario.run("customer resume resumed")
    scenario.run("customer add later banned")
    scenario.run("customer suspend suspended banned --yes")
    in_use = [stand.value(f"customers/{name}") for name in ("active", "later")]
    revoked = {key_hash for key_hash, key in stand.issued().items() if key["disabled"]}

    output = scenario.restore(lose=lose, code=3)

    for sentence in (
        "a customer who was resumed since then is stopped again",
        "Customer lists with their plans and limits",
        "`rotator customer end NAME`: customers/ended, customers/suspended ",
        "`rotator customer resume NAME`: customers/banned ",
        "had been resumed, run `rotator customer resume NAME`: customers/resumed ",
        "`rotator customer import`: customers/later ",
        "without a working key: customers/stopped.",
    ):
        assert sentence in f"{output} "
    customers = stand.folder / "customers.csv"
    customers.write_text("member,state\nended,active\nsuspended,active\nbanned,active\n")
    scenario.run(f"customer import {customers}")
    scenario.run_after(0)
    assert all(map(stand.works, (*in_use, stand.value("customers/active"))))
    for name in ("ended", "suspended", "banned", "resumed", "stopped"):
        assert not scenario.working(f"customers/{name}"), name

    scenario.run("customer resume ended suspended banned resumed")
    scenario.run("customer add later")
    for name in ("ended", "suspended", "banned", "resumed", "later"):
        assert stand.works(stand.value(f"customers/{name}")), name
    assert not any(map(stand.sandbox.account.works, revoked))
    scenario.run_after(0)
    scenario.assert_no_orphans()


@pytest.mark.parametrize("days", [(), pytest.param((8, 0), marks=pytest.mark.slow)])
def test_an_ended_customer_gets_no_key_if_the_group_is_configured_after_the_restore(scenario, days):
    stand = scenario.stand
    stand.write(more=GROUP)
    scenario.run("customer add active ended")
    scenario.back_up()
    scenario.run("customer end ended --yes")
    scenario.run_after(*days)
    stand.write()  # as after the loss of the configuration
    output = scenario.restore(code=3)
    stand.write(more=GROUP)
    scenario.run_after(0)
    assert not scenario.working("customers/ended")
    assert scenario.working("customers/active")
    assert "`rotator customer end NAME`: customers/ended " in f"{output} "
    scenario.run("customer resume ended")
    assert stand.works(stand.value("customers/ended"))


@pytest.mark.slow
def test_a_scheduled_reactivation_waits_for_the_operator_too(scenario):
    scenario.stand.write([], more=GROUP)
    scenario.run("customer add acme")
    scenario.run("customer suspend acme")
    day = scenario.stand.times() + timedelta(days=3)
    customers = scenario.stand.folder / "customers.csv"
    customers.write_text(f"member,state\nacme,suspended until {day:%F} then active\n")
    scenario.run(f"customer import {customers}")
    scenario.back_up()
    scenario.run("customer end acme")
    assert "customers/acme" in scenario.restore(code=3)
    scenario.run_after(4)
    assert not scenario.working("customers/acme")


@pytest.mark.slow
@pytest.mark.parametrize("later", ["rotation", "rollback"])
def test_an_application_keeps_the_key_in_its_own_file(served, later):
    stand = served.stand
    served.add_application_file()
    served.run(f"rotate {NAME}")
    if later == "rollback":
        served.back_up()
        served.run(f"rollback {NAME}")
    in_use, before = served.application_key(), served.application.stat().st_mtime_ns
    served.restore()
    assert (stand.value(), served.application.stat().st_mtime_ns) == (in_use, before)
    served.remove_old_keys()
    assert served.existing() == {digest(in_use)}
    served.run(f"rotate {NAME}")
    assert served.application_key() == stand.value() != in_use


@pytest.mark.slow
def test_an_application_that_uses_its_newer_key_outranks_a_stale_store(served):
    stand, restarts = served.stand, served.stand.folder / "restarts"
    served.add_application_file()
    stale = stand.file().read_text()
    served.run(f"rotate {NAME}")
    newer = stand.value()
    stand.sandbox.account.spend(digest(newer), 1)
    stand.file().write_text(stale)
    served.configure(f'[[hook]]\non = "published"\ncall = ["touch", "{restarts}"]')
    served.restore(lose="database")
    assert stand.value() == served.application_key() == newer
    assert not restarts.exists()


@pytest.mark.slow
def test_a_file_that_is_unreadable_during_the_restore_never_gets_an_older_key(served):
    stand, other = served.stand, served.stand.folder / "other.env"
    older = stand.value()
    served.application.write_text(json.dumps({"key": older}))
    served.run(f"rotate {NAME}")
    newer = stand.value()
    served.configure(f'files = ["{served.application}", "{other}"]')
    shutil.rmtree(stand.store)
    assert str(other) in run(stand, "store", "restore", served.backup, "--yes", code=1)
    other.write_text(newer)
    served.run(f"deliver {NAME}")
    assert other.read_text() == served.application_key() != older


@pytest.mark.slow
def test_a_deleted_key_in_an_application_s_file_is_replaced(served):
    served.add_application_file()
    served.run(f"rotate {NAME}")
    served.remove_old_keys()
    served.stand.sandbox.account.set_deleted(served.stand.served())
    served.restore()
    assert served.stand.works(served.application_key())


@pytest.mark.slow
def test_a_target_that_is_newer_than_the_backup_keeps_the_key_that_it_imported(served):
    stand, imported = served.stand, served.stand.make_key()
    served.application.write_text(json.dumps({"key": imported}))
    stand.write([NAME, "search"])
    served.configure(f'files = ["{served.application}"]')
    served.restore()
    assert stand.value("search") == served.application_key() == imported


@pytest.mark.parametrize(
    ("lose", "has_file", "gets_new_key"),
    [
        ("store", False, True),
        pytest.param("store", True, False, marks=pytest.mark.slow),
        pytest.param("database", False, False, marks=pytest.mark.slow),
    ],
)
def test_a_push_hook_never_gets_an_older_key(served, lose, has_file, gets_new_key):
    stand = served.stand
    if has_file:
        served.add_application_file()
    served.add_push_hook()
    older = stand.value()
    served.run(f"rotate {NAME}")
    newer = stand.value()
    served.restore(lose=lose)
    pushed = served.pushed.read_text().split()
    assert older not in pushed
    assert pushed[-1] == stand.value()
    assert (stand.value() != newer) is gets_new_key
    assert stand.works(newer)


@pytest.mark.slow
def test_a_push_hook_gets_the_served_key_again_in_case_of_a_later_rollback(served):
    served.add_push_hook()
    served.run(f"rotate {NAME}")
    served.back_up()
    served.run(f"rollback {NAME}")
    served.restore()
    assert served.pushed.read_text().split()[-1] == served.stand.value()
