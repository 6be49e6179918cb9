"""Which keys and fields the actions of a deactivation leave alone."""

from copy import replace

from rotator.core.keys.marker import KeyMarker
from rotator.core.keys.model import NewKeySpec
from rotator.core.model.actions import DeactivateKey, WithdrawField
from rotator.core.reasons import Reason
from rotator.core.target import AccessState
from rotator.engine.actions.deactivate import disable_keys_by_name
from rotator.engine.installation import PLACEHOLDER_INSTALLATION
from tests.support.engine.access import set_access, working_keys
from tests.support.engine.harness import INSTALLATION, PATH, POLICY, EngineHarness, target
from tests.support.engine.invariants import FIELD
from tests.support.samples.builders import MINUTE, NONCE
from tests.support.tables import cases
from tests.unit.engine.actions.planned_action import plan_action
from tests.unit.engine.actions.shared_key_harness import SEARCH, harness_with_shared_key

MARKER = KeyMarker("test", INSTALLATION, "app", NONCE)
UNKNOWN_ID = PLACEHOLDER_INSTALLATION.id


def suspend_by_name(harness, installation=INSTALLATION):
    """Suspend without the store. Return whether the target has keys, and which were disabled."""
    context = replace(
        harness.context, identity=replace(harness.context.identity, installation=installation)
    )
    harness.faults.before_each = lambda *_: None  # Without the store, there is no claim to check.
    disabled = set()
    return disable_keys_by_name(context, harness.targets[0], disabled), disabled


def test_a_suspension_spares_a_key_that_another_target_turns_out_to_serve():
    harness = EngineHarness()
    harness.run()
    harness.vault.put(SEARCH, harness.vault.current(PATH))
    set_access(harness, AccessState.SUSPENDED)
    harness.targets += (target("search", path=SEARCH),)
    assert plan_action(harness, DeactivateKey)().error.reason is Reason.STILL_SERVED
    assert working_keys(harness) == {harness.served_hash(SEARCH)}


@cases(
    ("name", "installation", "is_disabled"),
    {
        "the target's key": (MARKER, INSTALLATION, True),
        "the target's key, while the installation's id is unknown": (MARKER, UNKNOWN_ID, True),
        "not a key without a marker": ("app", INSTALLATION, False),
        "not another target's key": (replace(MARKER, target="search"), INSTALLATION, False),
        "not another instance's key": (replace(MARKER, instance="staging"), UNKNOWN_ID, False),
        "not another installation's key": (
            replace(MARKER, installation="f" * 16),
            INSTALLATION,
            False,
        ),
    },
)
def test_a_suspension_without_the_store_disables(name, installation, is_disabled):
    harness = EngineHarness()
    set_access(harness, AccessState.SUSPENDED)
    key = harness.account.make(NewKeySpec(str(name))).key.hash
    has_keys, _ = suspend_by_name(harness, installation)
    assert has_keys is is_disabled
    assert harness.account.keys[key].disabled is is_disabled


def test_a_suspension_without_the_store_does_not_count_an_operator_s_disable_as_its_own():
    harness = EngineHarness()
    key = harness.account.make(NewKeySpec(str(MARKER))).key.hash
    harness.account.change(key, disabled=True)
    assert suspend_by_name(harness) == (True, set())


def test_a_suspension_without_the_store_spares_a_key_that_another_target_is_known_to_serve():
    harness, key = harness_with_shared_key()
    assert suspend_by_name(harness) == (True, set())
    assert harness.account.accepts(key)


@cases(
    "change",
    {
        "a new value": lambda vault: vault.put(PATH, {FIELD: "another value"}),
        "a deletion": lambda vault: vault.delete(PATH),
    },
)
def test_the_removal_of_an_ended_target_s_field_yields_to_a_change_of_the_secret(change):
    harness = EngineHarness()
    harness.run()
    set_access(harness, AccessState.ENDED)
    harness.run()
    harness.clock.advance(POLICY.quarantine + MINUTE)
    withdraw = plan_action(harness, WithdrawField)
    harness.checker.other_field_value = None
    change(harness.vault)
    changed = harness.vault.current(PATH)
    assert withdraw().error.reason is Reason.READ_STALE
    assert harness.vault.current(PATH) == changed
    assert harness.ledger().claim is None
