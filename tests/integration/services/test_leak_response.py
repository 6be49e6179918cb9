"""The leak response service, called without the command line."""

import hashlib

import pytest

from rotator.core.keys.leak_response import DisableStrategy, ReplaceStrategy
from rotator.sandbox.faults import Fault, FaultKind
from rotator.services.common.connection import Caller
from rotator.services.common.errors import CancelledError
from rotator.services.leak_response.candidates import find_candidates
from rotator.services.leak_response.interaction import ConfirmHashLeaked, ConfirmStop
from rotator.services.leak_response.results import KeyVerdict
from rotator.services.leak_response.workflow import respond_to_leak

NAMES = ("billing-api", "search")


@pytest.fixture(autouse=True)
def _first_keys(stand, instant_sleep):
    stand.write(NAMES)
    assert stand.call("run", "--once").exit_code == 0


class Operator:
    """Accepts confirmations of the given types, and records all confirmations and warnings."""

    def __init__(self, stand, *accepts):
        self.stand, self.accepts = stand, accepts
        self.asked, self.warnings = [], []

    def confirm(self, confirmation):
        self.asked.append(confirmation)
        return isinstance(confirmation, self.accepts)

    def report(self, text):
        candidates, caller = find_candidates(text.encode()), Caller(self.warnings.append)
        return respond_to_leak(self.stand.config(), candidates, caller, self.confirm).results


def works(stand, key):
    return stand.sandbox.account.works(hashlib.sha256(key.encode()).hexdigest())


def test_a_served_key_is_replaced_before_it_is_disabled(stand):
    leaked, other, event_count = stand.value(), stand.value("search"), len(stand.events())
    operator = Operator(stand, ConfirmStop)
    (result,) = operator.report(f"OPENROUTER_API_KEY={leaked}")
    assert operator.asked == [ConfirmStop(ReplaceStrategy("billing-api"))]
    assert result.verdict is KeyVerdict.REJECTED
    assert [outcome.new for outcome in result.stop.replaced] == [stand.served()]
    assert [works(stand, key) for key in (leaked, stand.value(), other)] == [False, True, True]
    events = [event["event"] for event in stand.events()[event_count:]]
    assert events.index("secret.publish") < events.index("key.disable")
    assert events[-1] == "process.stop"


def test_a_declined_confirmation_changes_nothing(stand):
    before = stand.state()
    (result,) = Operator(stand).report(stand.value())
    assert result.verdict is KeyVerdict.NOT_STOPPED
    assert result.stop.needs_attention
    assert stand.state() == before


def test_a_cancelled_confirmation_leaves_all_later_keys_unchecked(stand):
    class CancellingOperator(Operator):
        def confirm(self, confirmation):
            super().confirm(confirmation)
            raise CancelledError

    before, operator = stand.state(), CancellingOperator(stand)
    results = operator.report(" ".join(map(stand.value, NAMES)))
    assert [result.verdict for result in results] == [
        KeyVerdict.NOT_STOPPED,
        KeyVerdict.NOT_CHECKED,
    ]
    assert len(operator.asked) == 1
    assert stand.state() == before


@pytest.mark.parametrize("hash_confirmed", [False, True])
def test_a_hash_next_to_a_whole_key_needs_its_own_confirmation(stand, hash_confirmed):
    leaked, logged = map(stand.value, NAMES)
    operator = Operator(stand, ConfirmStop, *[ConfirmHashLeaked] * hash_confirmed)
    whole, hashed = operator.report(f"key_hash={stand.served('search')} key={leaked}")
    assert operator.asked[:2] == [ConfirmStop(ReplaceStrategy("billing-api")), ConfirmHashLeaked()]
    assert whole.verdict is KeyVerdict.REJECTED
    assert hashed.verdict is (KeyVerdict.REJECTED if hash_confirmed else KeyVerdict.NOT_STOPPED)
    assert [works(stand, leaked), works(stand, logged)] == [False, not hash_confirmed]


def test_without_vault_the_key_is_deleted_and_its_target_is_reported(stand):
    leaked, key_hash = stand.value(), stand.served()
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, api="vault", count=None))
    operator = Operator(stand, ConfirmStop)
    (result,) = operator.report(leaked)
    assert operator.warnings[0].startswith("continuing without Vault")
    assert operator.asked == [ConfirmStop(DisableStrategy(targets_at_risk=("billing-api",)))]
    assert result.verdict is KeyVerdict.REJECTED
    assert (result.stop.replaced, result.stop.targets_without_key) == ((), ("billing-api",))
    assert stand.issued()[key_hash]["deleted"]
    assert works(stand, stand.value("search"))
