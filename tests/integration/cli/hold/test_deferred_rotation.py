"""`rotate --all` covers a customer whose key is disabled, and would otherwise work again later."""

from datetime import timedelta

import pytest

from rotator.core.keys.model import get_limit_period_end
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter import key_hash
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import run
from tests.support.stand import FIELD

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")

ACME = "customers/acme"
RESUME = "customer resume acme"
ROTATE = "rotate --all --yes"


def do(stand, *commands):
    for command in commands:
        stand.times.advance(timedelta(minutes=10))
        output = run(stand, *command.split())
    return " ".join(output.split())


def served(stand):
    return key_hash(stand.sandbox.vault.read("keys/acme")["data"][FIELD])


def list_working(stand):
    return {name for name, key in stand.issued().items() if not (key["disabled"] or key["deleted"])}


@pytest.fixture
def known(stand):
    """Return the key of a suspended customer, who also has an older key."""
    stand.write([], more=GROUP)
    do(stand, "customer add acme", f"rotate {ACME}", "customer suspend acme")
    return served(stand)


@pytest.mark.parametrize("command", [ROTATE, "run --once --force"])
def test_the_key_is_enabled_and_then_rotated_once(stand, known, command):
    do(stand, command, "run --once")
    assert (served(stand), list_working(stand)) == (known, set())
    assert "gets a new key" in do(stand, f"status {ACME}")
    do(stand, RESUME)
    new = served(stand)
    assert new != known
    assert "leak" not in do(stand, "run --once", f"history {ACME}")
    assert list_working(stand) == {known, new}


@pytest.mark.parametrize("stop", ["run --once", "customer end acme --yes"])
@pytest.mark.parametrize("retire", ["retire --all --yes", f"retire {ACME}"])
def test_a_retired_key_is_never_enabled_again(stand, known, stop, retire):
    assert known[:12] in do(stand, stop, ROTATE, retire)
    assert known[:12] not in do(stand, ROTATE, retire)
    do(stand, RESUME)
    assert list_working(stand) == {served(stand)} != {known}
    assert not any(event["event"] == "key.enable" for event in stand.events())
    assert "leak" not in do(stand, "run --once", f"history {ACME}")


@pytest.mark.parametrize("command", ["retire --all --yes", "rotate --all --dry-run"])
def test_without_a_rotation_the_customer_gets_the_same_key_back(stand, known, command):
    do(stand, command, RESUME)
    assert (served(stand), list_working(stand)) == (known, {known})


@pytest.mark.parametrize("option", ["--yes", "--dry-run"])
def test_the_output_says_when_the_key_is_replaced(stand, known, option):
    output = do(stand, f"rotate --all {option}")
    assert "gets a new key" in output
    assert "--compromised" not in output


def test_a_failed_rotation_backs_off_and_is_finished_by_a_later_run(stand, known):
    do(stand, ROTATE)
    fault = Fault(kind=FaultKind.ERROR, method="POST", path="*/v1/keys", status=400, count=None)
    stand.sandbox.faults.add(fault)
    assert stand.call(*RESUME.split(), "--timeout", "5s").exit_code != 0
    assert list_working(stand) == {known}
    stand.sandbox.faults.clear()
    stand.times.advance(timedelta(hours=2))
    do(stand, "run --once")
    assert served(stand) != known


def test_a_hold_postpones_the_rotation(stand, known):
    do(stand, ROTATE, f"hold {ACME} --why audit", RESUME, "run --once")
    assert served(stand) == known
    do(stand, f"release {ACME}", "run --once")
    assert served(stand) != known


def test_a_key_that_was_disabled_at_its_limit_is_replaced_at_the_reset(stand):
    stand.write([], more=GROUP.replace('"monthly"', '"monthly", over_limit = "disable"'))
    do(stand, "customer add acme")
    known = served(stand)
    stand.sandbox.account.spend(known, 20)
    do(stand, "run --once", ROTATE, "retire --all --yes")
    stand.times.advance(get_limit_period_end("monthly", stand.times()) - stand.times())
    do(stand, "run --once", "run --once")
    assert list_working(stand) == {served(stand)} != {known}


def test_a_hold_does_not_leave_a_resumed_customer_with_only_a_retired_key(stand, known):
    do(stand, f"hold {ACME} --why migration", ROTATE, f"retire {ACME} {known[:12]}", RESUME)
    assert list_working(stand) == {served(stand)} != {known}
