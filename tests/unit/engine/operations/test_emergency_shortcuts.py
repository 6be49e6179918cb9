"""What an emergency skips or overrides, and a routine request does not."""

from copy import replace

import pytest

from rotator.core.keys.marker import KeyMarker
from rotator.core.keys.model import NewKeySpec
from rotator.core.model.actions import Finding, Plan
from rotator.core.model.request import OperatorRequest
from rotator.core.reasons import Reason
from rotator.engine.observation.key_watch import observe_with_listing, poll_key_listing
from rotator.engine.observation.observe import observe
from rotator.engine.observation.resolve_plan import resolve_plan
from rotator.engine.operations.loop import run_until
from rotator.engine.operations.outcome import report_delivery
from rotator.engine.operations.rotation_checks import check_blocked
from rotator.wait_budget import WaitBudget
from tests.support.engine.harness import INSTALLATION, PATH, EngineHarness, operation, target
from tests.support.fakes.faults import Kind, nth
from tests.support.samples.builders import FAILURE, with_ledger
from tests.unit.engine.observation.shared_key_harness import configure, harness_with_shared_key

each_urgency = pytest.mark.parametrize("is_urgent", [True, False], ids=["emergency", "routine"])
each_search = pytest.mark.parametrize(
    ("name", "is_urgent", "is_searched"),
    [("app", False, True), ("app", True, False), ("users/acme", False, False)],
    ids=["routine", "not in an emergency", "not for a customer"],
)


def start_command(*, is_urgent):
    """Return an operation, and the report of a reconcile for its request."""
    harness = EngineHarness()
    report = harness.run(request=OperatorRequest(compromised=is_urgent))
    return operation(harness.context, harness.targets[0]), report


@each_urgency
def test_only_an_emergency_skips_the_unconfigured_fields_of_old_keys(is_urgent):
    harness, shared = harness_with_shared_key()
    configure(harness, "app")
    harness.run(request=OperatorRequest())
    request = OperatorRequest(compromised=is_urgent)
    observed = observe(harness.context, harness.targets[0], request=request).snapshot
    assert (shared not in observed.unmanaged_refs) is is_urgent


@each_search
def test_a_first_key_warns_of_a_key_in_another_field(name, is_urgent, is_searched, caplog):
    harness = EngineHarness((target(name),))
    other = harness.account.make(NewKeySpec("console"))
    harness.vault.put(PATH, {"OTHER": "stays", "API_TOKEN": other.secret.reveal()})
    assert harness.run(request=OperatorRequest(compromised=is_urgent)).created_first_key
    assert ("API_TOKEN" in caplog.text) is is_searched


@each_search
def test_other_ledgers_are_searched_for_an_orphans_owner(name, is_urgent, is_searched):
    harness = EngineHarness((target(name),))
    report = harness.run(request=OperatorRequest(compromised=is_urgent))
    harness.account.make(NewKeySpec(str(KeyMarker("test", INSTALLATION, name, "0" * 16))))
    harness.clock.advance(2 * harness.context.settings.resync)
    account, _ = poll_key_listing(harness.context, [report.snapshot])
    observation = observe_with_listing(harness.context, harness.targets[0], report.request, account)
    harness.faults.calls.clear()
    assert resolve_plan(harness.context, observation).reason is Reason.ORPHANED
    assert ("vault.list_ledgers" in harness.faults.calls) is is_searched


@pytest.mark.parametrize(
    ("is_urgent", "is_claimed", "preempts"),
    [(True, True, True), (True, False, False), (False, True, False)],
)
def test_only_an_emergency_that_has_waited_for_a_claim_preempts_it(is_urgent, is_claimed, preempts):
    harness = EngineHarness()
    harness.run()
    harness.exempt_keys.update(harness.account.keys)
    if is_claimed:
        rival = harness.start_process()
        rival.faults.choose = nth("openrouter.create", 1, Kind.DIE_BEFORE)
        rival.run(request=OperatorRequest())
    requests = []

    def stop_at_second_attempt(report):
        requests.append(report.request)
        # Writes fail from now on, so that the second attempt only shows its intention.
        harness.faults.choose = lambda _service, _name, is_write: Kind.ERROR if is_write else None
        return requests[1] if len(requests) == 2 else None

    context = replace(harness.context, wait_budget=WaitBudget(harness.clock.monotonic, 0.1))
    request = OperatorRequest(compromised=is_urgent)
    retry = run_until(operation(context, harness.targets[0]), request, stop_at_second_attempt)
    assert retry.preempts_claim is preempts


@each_urgency
def test_only_an_emergency_leaves_the_report_of_its_delivery_for_later(is_urgent):
    delivery, _, _ = report_delivery(*start_command(is_urgent=is_urgent))
    assert (delivery is None) is is_urgent


def test_no_delivery_is_reported_for_a_target_that_could_not_be_read():
    command, report = start_command(is_urgent=False)
    assert report_delivery(command, replace(report, snapshot=None)) == (None, "", "")


@each_urgency
def test_only_an_emergency_ignores_the_failure_of_a_claims_holder(is_urgent):
    command, report = start_command(is_urgent=is_urgent)
    failure = replace(FAILURE, reason=Reason.REFUSED)
    observed = with_ledger(report.snapshot, failure=failure)
    report = replace(report, snapshot=observed, failure=failure, plan=Plan(Reason.CLAIMED))
    assert (check_blocked(command, report) is None) is is_urgent


@each_urgency
def test_only_an_emergency_continues_a_postponed_step_despite_a_finding(is_urgent):
    harness = EngineHarness()
    step = resolve_plan(harness.context, observe(harness.context, harness.targets[0]))
    command, report = start_command(is_urgent=is_urgent)
    report = replace(report, plan=replace(step, findings=(Finding(Reason.FOREIGN_VALUE),)))
    assert (check_blocked(command, report) is None) is is_urgent
