"""`status` shows a rotation that failed or was interrupted, at whichever step it stopped."""

from copy import replace
from datetime import timedelta

import pytest

from rotator.cli.common.status_format import print_global_warnings
from rotator.cli.common.target_format import _detail_lines
from rotator.core.formatting import format_timestamp
from rotator.core.ledger.model import ClaimKind
from rotator.core.model.actions import Plan
from rotator.core.planner.plan import plan_target
from rotator.core.reasons import Reason, TargetState
from rotator.core.status.target_status import TargetStatus, build_target_status
from rotator.engine.observation.observe import observe
from rotator.services.status.report import StatusReport, StatusRow
from tests.support.engine.faults import (
    all_keys_rejected,
    for_a_while,
    forbidden,
    new_keys_rejected,
    sealed,
)
from tests.support.engine.harness import CLAIM_TIMEOUT, PATH, EngineHarness, target
from tests.support.fakes.faults import Kind, nth


def shown(harness: EngineHarness) -> TargetStatus:
    """Return the target's status as seen by another process that may not read secret values."""
    context = harness.start_process("status").context
    snapshot = observe(context, harness.targets[0], may_read_values=False).snapshot
    return build_target_status(snapshot, plan_target(snapshot))


def status_details(harness: EngineHarness) -> dict[str, str]:
    """The lines of `status NAME`, by their headings."""
    return dict(_detail_lines(shown(harness), harness.clock.now()))


def due(harness: EngineHarness) -> EngineHarness:
    """Create the first key, and advance the harness until a rotation is due."""
    harness.run()
    harness.clock.advance(timedelta(hours=12))
    return harness


FAILING = {
    "the create is refused": ("openrouter.create", Kind.REFUSED, Reason.MINT_REFUSED),
    "the create is limited": ("openrouter.create", Kind.LIMITED, Reason.RATE_LIMITED),
    "the create's answer is lost": ("openrouter.create", Kind.ANSWER_LOST, Reason.MINT_UNKNOWN),
    "the publish is refused": ("vault.write", Kind.REFUSED, Reason.REFUSED),
    "the management key is refused": ("openrouter.create", Kind.UNAUTHORISED, Reason.UNAUTHORISED),
}
"""For each scenario: the call that fails, the kind of fault, and the reported reason."""


@pytest.mark.parametrize("name", FAILING)
def test_a_failed_step_is_shown_with_its_cause_time_impact_and_next_retry(name: str) -> None:
    call, kind, reason = FAILING[name]
    harness = due(EngineHarness())
    harness.faults.choose = nth(call, 1, kind)
    started = harness.clock.now()
    harness.run()
    assert harness.faults.hit
    status = shown(harness)
    assert status.failure is not None
    assert status.failure.reason is reason
    assert (status.failure.since, status.failure.count) == (started, 1)
    assert status.failure.next_try > harness.clock.now()
    assert status.consumer_impact == "The served key keeps working."
    assert harness.account.accepts(harness.served_hash() or "")
    line = status_details(harness)["failing"]
    assert f"since {started:%Y-%m-%d %H:%M} UTC" in line
    assert "The served key keeps working. Next retry in" in line
    assert status.state in (TargetState.FAILING, TargetState.CHANGING)


@pytest.mark.parametrize("number", range(1, 26))
@pytest.mark.parametrize("kind", [Kind.DIE_BEFORE, Kind.ERROR, Kind.UNSETTLED])
def test_wherever_a_rotation_stops_status_says_so(kind: Kind, number: int) -> None:
    """If the rotation started but did not finish, the status has a claim or a failure."""
    harness = due(EngineHarness())
    old = harness.served_hash()
    harness.faults.plan = {len(harness.faults.calls) + number: kind}
    report = harness.run()
    status = shown(harness)
    rotated = harness.served_hash() != old and status.claim is None
    not_begun = harness.served_hash() == old and status.state is TargetState.DUE
    if not rotated and not not_begun:
        assert status.claim is not None or status.failure is not None, report
    if status.claim_expires_at is not None:
        assert status.claim_expires_at <= harness.clock.now() + CLAIM_TIMEOUT + timedelta(seconds=1)
        assert "another one takes over in" in status_details(harness)["changing"]
    assert status.served is not None
    assert harness.account.accepts(harness.served_hash() or "")


def test_an_expired_claim_is_shown_as_interrupted() -> None:
    harness = due(EngineHarness())
    harness.faults.choose = nth("openrouter.create", 1, Kind.DIE_AFTER)
    harness.run()
    assert status_details(harness)["changing"].startswith("rotate by process-1 since ")
    status = shown(harness)
    assert status.claim is not None
    assert (status.claim.kind, status.state) == (ClaimKind.ROTATE, TargetState.CHANGING)
    harness.clock.advance(CLAIM_TIMEOUT + timedelta(seconds=1))
    assert "interrupted. The next reconcile recovers it." in status_details(harness)["changing"]
    harness.run()
    assert "changing" not in status_details(harness), "it was settled, and followed up at once"


def test_a_first_key_that_fails_is_not_called_safe() -> None:
    harness = EngineHarness()
    harness.faults.choose = lambda _service, name, _is_write: (
        Kind.REFUSED if name == "create" else None
    )
    harness.run()
    status = shown(harness)
    assert status.failure is not None
    assert status.consumer_impact == "Applications have no key yet."
    assert "keeps working" not in status_details(harness)["failing"]


def test_an_expired_served_key_is_not_called_safe() -> None:
    harness = EngineHarness()
    key = replace(harness.targets[0].key, expires_in=timedelta(hours=20))
    harness.targets = (target(key=key),)
    harness.run()
    served = harness.served_hash()
    assert served is not None
    assert shown(harness).consumer_impact == (
        f"The served key keeps working until {format_timestamp(harness.clock.now() + timedelta(hours=20))}, "
        "when it expires."
    )
    harness.exempt_keys.add(served)
    harness.faults.choose = lambda _service, name, _is_write: (
        Kind.REFUSED if name == "create" else None
    )
    harness.run_for(timedelta(hours=21))
    assert "expired at" in shown(harness).consumer_impact
    assert "requests are rejected" in status_details(harness)["failing"]


def test_an_outage_says_that_the_served_key_was_rejected_too() -> None:
    harness = due(EngineHarness())
    for_a_while(all_keys_rejected)(harness, len(harness.faults.calls) + 1)
    harness.run()
    status = shown(harness)
    assert status.failure is not None
    assert status.failure.reason is Reason.OUTAGE
    assert "did not accept it either" in status.consumer_impact


def test_a_new_key_that_is_rejected_leaves_the_old_one_working() -> None:
    harness = due(EngineHarness())
    for_a_while(new_keys_rejected(timedelta(hours=1)))(harness, len(harness.faults.calls) + 1)
    harness.run()
    status = shown(harness)
    assert status.failure is not None
    assert status.failure.reason is Reason.NEW_KEY_REFUSED
    assert status.consumer_impact == "The served key keeps working."


@pytest.mark.parametrize("alter", [forbidden, sealed])
def test_the_report_has_the_failure_even_if_vault_cannot_store_it(alter: object) -> None:
    """The daemon keeps the failure in memory, and `status` gets the same error from Vault."""
    harness = due(EngineHarness())
    for_a_while(alter)(harness, len(harness.faults.calls) + 1)  # type: ignore[arg-type]
    report = harness.run()
    assert report.failure is not None
    assert report.failure.reason in (Reason.REFUSED, Reason.UNAVAILABLE)
    assert report.failure.next_try > harness.clock.now()


def test_a_foreign_value_is_reported_as_staying_unchanged() -> None:
    harness = EngineHarness()
    harness.run()
    harness.vault.put(PATH, {"OTHER": "stays", "OPENROUTER_API_KEY": "by hand"})
    harness.exempt_keys.add(harness.served_hash() or "")
    harness.run()
    assert shown(harness).consumer_impact == "The foreign value is unchanged."


def test_before_the_first_reconcile_status_makes_no_statement_about_a_served_key() -> None:
    status = shown(EngineHarness())
    assert (status.state, status.claim) == (TargetState.NEW, None)
    assert status.consumer_impact == "The value in the secret is unchanged."


def test_a_rate_limit_pause_is_shown_on_the_first_line(
    capsys: pytest.CaptureFixture[str],
) -> None:
    harness = due(EngineHarness())
    harness.faults.choose = nth("openrouter.create", 1, Kind.LIMITED)
    harness.run()

    def first() -> str:
        row = StatusRow(shown(harness), Plan(Reason.NOT_DUE))
        print_global_warnings(
            StatusReport([row], harness.clock.now(), None, is_incomplete=False, listing=None)
        )
        return capsys.readouterr().out

    assert first().startswith("OpenRouter is rate limiting rotator (HTTP 429). Changes resume in ")
    harness.clock.advance(timedelta(hours=1))
    assert first() == ""
