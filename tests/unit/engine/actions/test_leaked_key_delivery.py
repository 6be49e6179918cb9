"""A shared key is not delivered if only another target's ledger says that it has leaked."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.ledger.edits import MarkKeyCompromised
from rotator.core.model.request import OperatorRequest
from rotator.engine.fleet import Fleet
from rotator.engine.key_rule.ownership import find_target_keys
from rotator.engine.observation.peer_ledgers import scan_peer_ledgers
from rotator.engine.operations.ledger_edits import edit_ledger
from rotator.engine.operations.rotate import rotate_key
from rotator.engine.reconcile import reconcile
from rotator.errors import TransientError
from rotator.secret import Secret
from tests.support.engine.delivery_harness import FILES, DeliveryHarness, rotate
from tests.support.engine.harness import PATH, operation, target
from tests.support.engine.invariants import FIELD
from tests.support.fakes.vault import FakeLedgers

SEARCH = target("search", path="secret/search")


@pytest.fixture
def harness():
    app = replace(target(), files=FILES)
    harness = DeliveryHarness((app, SEARCH))
    harness.targets = (app,)  # The checkers know both targets, and the main process only one.
    harness.run()
    return harness


def start_search(harness):
    """Return the context of a process whose configuration has only the other target."""
    context = harness.start_process(f"search{harness.new_id()}").context
    return replace(context, fleet=Fleet.for_targets([SEARCH]))


def paste_key_of_search(harness):
    rotate_key(operation(start_search(harness), SEARCH), OperatorRequest())
    key = harness.vault.current(SEARCH.secret.path)[FIELD]
    harness.vault.put(PATH, {"OTHER": "stays", FIELD: key})
    return Secret(key).sha256()


def mark_leaked(harness, key):
    """Do what a leak response for the other target has done if it is killed after its first write."""
    harness.exempt_keys.add(key)
    edit_ledger(start_search(harness), SEARCH, MarkKeyCompromised(key))


def list_written_keys(harness):
    return {event.key_hash for event in harness.trail.events("file.update")}


def assert_replaced(harness, key):
    served = harness.served_hash()
    assert served != key
    assert list_written_keys(harness) == {served}
    assert harness.applications.pushed["app"] == served


def test_a_pasted_key_that_has_leaked_from_an_unknown_target_is_replaced(harness):
    key = paste_key_of_search(harness)
    mark_leaked(harness, key)
    harness.run()
    assert_replaced(harness, key)


def test_a_pasted_key_that_has_not_leaked_is_delivered(harness):
    key = paste_key_of_search(harness)
    harness.run()
    assert list_written_keys(harness) == {key}


@pytest.mark.parametrize("call", ["read", "names"])
def test_an_unreadable_ledger_withholds_no_key(harness, monkeypatch, call):
    def fail(ledgers, name, *version):
        if name in ("targets/search", "targets/"):
            raise TransientError("vault", call, "no response")
        return original(ledgers, name, *version)

    key = paste_key_of_search(harness)
    original = getattr(FakeLedgers, call)
    monkeypatch.setattr(FakeLedgers, call, fail)
    harness.run()
    assert list_written_keys(harness) == {key}


@pytest.mark.parametrize("known_from", ["configuration", "scan", "rule for unmanaged keys"])
def test_a_pending_key_that_has_leaked_from_a_target_that_copied_it_is_replaced(
    harness, known_from
):
    harness.applications.unreadable.update(FILES)
    rotate(harness)
    key = harness.served_hash()
    harness.run()
    harness.vault.put(SEARCH.secret.path, {FIELD: harness.vault.current(PATH)[FIELD]})
    if known_from == "configuration":
        harness.context.fleet.configure([*harness.targets, SEARCH])
    reconcile(harness.context if known_from == "configuration" else start_search(harness), SEARCH)
    if known_from == "scan":
        scan_peer_ledgers(harness.context)
    mark_leaked(harness, key)
    if known_from == "rule for unmanaged keys":
        find_target_keys(harness.context)
    harness.applications.unreadable.clear()
    harness.clock.advance(timedelta(minutes=10))
    harness.run()
    assert_replaced(harness, key)


def test_the_delivery_of_a_new_key_reads_no_other_ledger(harness):
    rotate_key(operation(start_search(harness), SEARCH), OperatorRequest())
    ledgers = harness.context.ledgers
    names = []
    read = ledgers.read
    ledgers.read = lambda name, *version: names.append(name) or read(name, *version)
    rotate_key(operation(harness.context, harness.targets[0]), OperatorRequest())
    assert list_written_keys(harness) == {harness.served_hash()}
    assert ("targets/app" in names, "targets/search" in names) == (True, False)
