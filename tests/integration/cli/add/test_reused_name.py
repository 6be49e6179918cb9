"""A renamed target's keys have its former name in their markers, even if another target takes it."""

import json
import shutil

import pytest

from rotator.adapters.embedded.ledger_store import EmbeddedLedgerStore
from rotator.errors import STORE, TransientError
from tests.support.stand import FIELD

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fixed_date", "instant_sleep")]


@pytest.fixture
def marked(user):
    """Rename `billing` to `legacy`, and return its served key, which has spent $30."""
    user.add(user.env)
    user.run("rotate", "billing")
    user.account.spend(user.hash(user.served()), 30)
    user.wait(days=2)
    user.config.write_text(user.config.read_text().replace('"billing"', '"legacy"'))
    user.wait(minutes=15)
    return user.served()


def reuse_name(user):
    file = user.write("next/.env", f"{FIELD}={user.create_key()}\n")
    user.add(file, "--name", "billing", "--limit", "25")
    return file


def is_claimed(user, key):
    return user.hash(key) in user.run("status", "billing", "--json", code=None)


def lose_and_restore_store(user):
    backup = user.home / "backup"
    user.run("store", "backup", backup)
    shutil.rmtree(user.store)
    return user.run("store", "restore", backup, "--yes")


@pytest.mark.parametrize("command", ["rotate legacy", "remove legacy --yes"])
def test_the_new_target_neither_claims_nor_revokes_a_key_of_the_renamed_one(user, marked, command):
    reuse_name(user)
    user.run(*command.split())
    user.wait(minutes=15)
    assert not is_claimed(user, marked)
    assert user.hash(marked)[:12] not in user.run("remove", "billing", "--revoke", "--yes")
    assert user.stand.works(marked)


@pytest.mark.parametrize("command", ["rotate legacy", "remove legacy --yes"])
def test_a_key_is_not_claimed_while_its_ledger_is_unavailable(user, marked, monkeypatch, command):
    reuse_name(user)
    user.run(*command.split())
    read = EmbeddedLedgerStore.read

    def fail_for_legacy(store, name, *arguments):
        if name == "targets/legacy":
            raise TransientError(STORE, "read", "unavailable")
        return read(store, name, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(EmbeddedLedgerStore, "read", fail_for_legacy)
        user.wait(None, minutes=15)
    assert not is_claimed(user, marked)


def test_the_renamed_target_keeps_its_spending(user, marked):
    reuse_name(user)
    user.account.spend(user.hash(marked), 5)
    user.wait(minutes=15)
    rows = json.loads(user.run("spend", "--json"))["spending"]
    assert {row["name"]: row["spent"] for row in rows} == {"legacy": 35, "billing": 0}


def test_a_restore_does_not_take_a_former_name_for_a_new_target(user, marked):
    user.create_key()
    assert "rotator keys disable" not in lose_and_restore_store(user)
    assert user.keys_in(user.env) == [marked]


def test_a_restore_leaves_each_target_its_own_keys(user, marked):
    file = reuse_name(user)
    before = user.keys_in(file)
    lose_and_restore_store(user)
    assert not is_claimed(user, marked)
    assert (user.keys_in(file), user.keys_in(user.env)) == (before, [marked])
