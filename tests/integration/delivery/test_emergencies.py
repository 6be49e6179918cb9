"""An emergency's deliveries neither wait for other targets, nor delay their revocations."""

from contextlib import closing
from copy import replace

import pytest

from rotator.adapters.openrouter.issuer import OpenRouterIssuer
from rotator.core.model.request import OperatorRequest
from rotator.engine.operations.deliver import finish_emergency
from rotator.engine.operations.rotate import rotate_key
from rotator.services.common.connection import Caller, open_runtime
from rotator.services.common.emergency_deliveries import EmergencyDeliveries
from rotator.wait_budget import WaitBudget
from rotator.wiring.mode import Mode
from tests.support.engine.harness import operation
from tests.support.stand import eventually

CALLER = Caller(warn=lambda _: None)


@pytest.fixture
def pushed(stand):
    """Serve the targets a and b, and return a function that lists the keys pushed for a since."""
    path = stand.folder / "pushed"
    hook = f'[[hook]]\non = "published"\ntargets = ["a"]\npush = true\ncall = ["/bin/sh", "-c", "(cat; echo) >> {path}"]\n'
    stand.write("ab", more=hook)
    assert stand.call("run", "--once").exit_code == 0
    return lambda: path.read_text().split()[1:]


@pytest.fixture
def context(stand, pushed, monkeypatch):
    for name, value in stand.environment.items():
        monkeypatch.setenv(name, value)
    with open_runtime(stand.config(), Mode.ROTATE, CALLER) as runtime:
        yield runtime.context()


def start_operation(context):
    return operation(context, context.fleet.index.find_target("a"))


def revoke(context):
    return rotate_key(start_operation(context), OperatorRequest(compromised=True))


@pytest.mark.parametrize("command", ["rotate --all --compromised", "leaked"])
def test_a_new_key_is_delivered_while_another_target_waits_for_openrouter(
    stand, pushed, monkeypatch, command
):
    create = OpenRouterIssuer.create

    def create_late(issuer, new):
        if "/b/" in new.name:
            eventually(pushed, "the delivery of the first target", 30)
        return create(issuer, new)

    monkeypatch.setattr(OpenRouterIssuer, "create", create_late)
    keys = f"{stand.value('a')}\n{stand.value('b')}"
    monkeypatch.setattr("rotator.cli.commands.leaked.command.read_input", keys.encode)
    result = stand.call(*command.split(), "--yes")
    assert result.exit_code == 0, result.output
    assert pushed() == [stand.value("a")]


def test_a_target_is_delivered_again_if_its_key_changes_again(stand, context, pushed):
    with closing(EmergencyDeliveries(context, CALLER)) as deliveries:
        deliveries.finish([revoke(context)])
        first_key = stand.value("a")
        deliveries.finish([revoke(context)])
    assert pushed() == [first_key, stand.value("a")]


def test_a_delivery_that_has_met_the_next_key_counts_for_that_key(stand, context, pushed):
    outcomes = [revoke(context), revoke(context)]
    with closing(EmergencyDeliveries(context, CALLER)) as deliveries:
        _, outcome = deliveries.finish(outcomes)
    assert pushed() == [stand.value("a")]
    assert (outcome.delivery.was_pushed, outcome.delivery.warnings) == (True, ())


def test_a_delivery_does_not_let_other_revocations_wait_for_longer(context):
    outcome = revoke(context)
    context = replace(context, wait_budget=WaitBudget(context.clock.monotonic, 0.0))
    assert finish_emergency(start_operation(context), outcome).delivery.was_pushed
    assert context.wait_budget.remaining_seconds == 0
