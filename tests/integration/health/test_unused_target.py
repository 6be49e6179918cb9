"""A target that never spends is reported if its application seems to use an unmanaged key."""

import pytest

from rotator.engine.observation.key_listing import list_account_keys
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.clock import skip_sleeps
from tests.support.scenarios.existing_keys import hash_of, run
from tests.support.scenarios.unused_target import (
    NAME,
    REAL_FIELD,
    list_warnings,
    spend_and_run,
    start_unused_target,
)
from tests.support.stand import FIELD, TARGET_TEMPLATE

pytestmark = pytest.mark.usefixtures("fixed_date", "instant_sleep")

FINDING = "No key of this target has ever spent"


def reject(stand, **request):
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, count=None, status=400, **request))


@pytest.mark.parametrize("store", ["stand", "embedded"])
@pytest.mark.parametrize(
    ("clue", "options"),
    [
        (f"is in the field {REAL_FIELD} of the same secret", {}),
        ("has the target's name", {"key_name": "Billing API", "in_secret": False}),
    ],
    ids=["secret", "name"],
)
def test_a_clue_needs_attention_after_eight_days(
    request, monkeypatch, receiver, pager, store, clue, options
):
    stand = request.getfixturevalue(store)
    skip_sleeps(stand.times, monkeypatch.setattr)
    key = start_unused_target(stand, to=receiver, urgent=pager, **options)
    assert spend_and_run(stand, key, days=7) == 0
    assert spend_and_run(stand, key, days=2) == 3
    assert f"{hash_of(key)[:12]}, {clue}" in run(stand, "status", code=3)
    run(stand, "rotate", NAME)
    assert spend_and_run(stand, days=10) == 3  # a pause of the application ends nothing
    (warning,) = list_warnings(receiver)
    assert warning.count(FINDING) == 1
    assert "needs attention (never_used)" in str(receiver.messages)
    assert not pager.messages


def test_another_key_causes_one_message_and_no_exit_code(stand, receiver, pager):
    key = start_unused_target(
        stand, key_name=f"{NAME} dev", in_secret=False, to=receiver, urgent=pager
    )
    assert spend_and_run(stand, key, days=9) == 0
    assert FINDING in run(stand, "status")
    run(stand, "check", "--strict")
    assert spend_and_run(stand, days=10) == 0
    assert spend_and_run(stand, stand.make_key(), days=1) == 0
    assert len(list_warnings(receiver)) == 1
    assert not pager.messages


def test_a_clue_that_appears_later_needs_attention(stand, receiver):
    key = start_unused_target(stand, to=receiver)
    assert spend_and_run(stand, stand.make_key("laptop"), days=9) == 0
    assert spend_and_run(stand, key) == 3


def test_a_standby_stays_healthy_while_no_unmanaged_key_spends(stand, receiver):
    idle = start_unused_target(stand, key_name=NAME, to=receiver)
    assert spend_and_run(stand, idle) == 0
    stand.path.write_text(stand.path.read_text() + TARGET_TEMPLATE.format(name="other"))
    stand.put(stand.make_key(NAME), "other")
    assert spend_and_run(stand, stand.value("other"), days=9) == 0
    assert FINDING not in run(stand, "status")
    assert not list_warnings(receiver)


def correct_field(stand, key):
    """Follow the advice of `status` about the key in the other field."""
    unused = stand.served()
    stand.path.write_text(stand.path.read_text().replace(FIELD, REAL_FIELD))
    assert FINDING not in run(stand, "run", "--once", code=None)
    stand.sandbox.vault.write(f"apps/{NAME}", {REAL_FIELD: key})
    run(stand, "retire", NAME, unused)


def disable(stand, key):
    stand.sandbox.account.set_disabled(hash_of(key), disabled=True)


def add_target(stand, key):
    table = f'[[target]]\nname = "real"\nsecret = "secret/apps/{NAME}"\nfield = "{REAL_FIELD}"\n'
    stand.path.write_text(stand.path.read_text() + table)


@pytest.mark.parametrize(
    "end",
    [
        lambda stand, _: stand.sandbox.account.spend(stand.served(), 0.01),
        lambda stand, _: run(stand, "release", NAME),
        disable,
        correct_field,
        add_target,
    ],
    ids=["spending", "release", "disable", "corrected field", "another target"],
)
def test_the_next_run_passes_after_the_suspicion_has_ended(stand, receiver, end):
    key = start_unused_target(stand, to=receiver)
    assert spend_and_run(stand, key, days=9) == 3
    end(stand, key)
    if end is not add_target and end is not disable:  # Only a run looks at the other key.
        run(stand, "status")
    assert [spend_and_run(stand), spend_and_run(stand)] == [0, 0]
    assert FINDING not in run(stand, "status")
    assert len(list_warnings(receiver)) == 1


def test_a_standby_costs_no_read_of_its_secret_while_no_unmanaged_key_spends(
    stand, receiver, monkeypatch
):
    start_unused_target(stand, to=receiver)
    search = "rotator.engine.unused_targets.find_keys_in_other_fields"
    monkeypatch.setattr(search, lambda *_: pytest.fail("a needless read"))
    assert spend_and_run(stand, days=9) == 0


def test_an_incomplete_listing_keeps_the_suspicion(stand, receiver, monkeypatch):
    key = start_unused_target(stand, to=receiver)
    assert spend_and_run(stand, key, days=9) == 3

    def list_without_key(*arguments):
        account = list_account_keys(*arguments)
        del account.keys[hash_of(key)]
        return account

    reject(stand, api="openrouter", path="*/workspaces")
    monkeypatch.setattr("rotator.engine.resync.list_account_keys", list_without_key)
    assert spend_and_run(stand, key) == 3


def test_an_unreadable_secret_keeps_the_clue(stand, receiver):
    key = start_unused_target(stand, to=receiver)
    assert spend_and_run(stand, key, days=9) == 3
    fault = Fault(kind=FaultKind.ERROR, count=None, path=f"*/data/apps/{NAME}")
    stand.sandbox.faults.add(fault)
    spend_and_run(stand, key)
    stand.sandbox.faults.clear()
    run(stand, "status", code=3)


def test_the_adopted_key_of_an_unreadable_target_is_not_suspected(stand, receiver):
    start_unused_target(stand, in_secret=False, to=receiver)
    stand.path.write_text(stand.path.read_text() + TARGET_TEMPLATE.format(name="other"))
    stand.put(stand.make_key(NAME), "other")
    assert spend_and_run(stand) == 0
    reject(stand, api="vault", path="*/targets/other")
    spend_and_run(stand, stand.value("other"), days=9)
    assert not list_warnings(receiver)


def test_a_failed_write_is_repeated_by_the_next_run(stand, receiver):
    key = start_unused_target(stand, to=receiver)
    reject(stand, api="vault", method="POST", path=f"*/targets/{NAME}")
    spend_and_run(stand, key, days=9)
    stand.sandbox.faults.clear()
    assert spend_and_run(stand, key) == 3
