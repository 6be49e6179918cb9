"""Deriving a target's state and impact, as every command shows them."""

from copy import replace
from datetime import timedelta

import pytest
from hypothesis import HealthCheck, given, settings

from rotator.config.parsers import parse_blackout
from rotator.core.formatting import format_timestamp
from rotator.core.ledger.model import Deactivation, RetirementPolicy
from rotator.core.model.actions import Plan
from rotator.core.model.snapshot import ObservedLedger, Snapshot
from rotator.core.planner.next_rotation import compute_next_rotation
from rotator.core.planner.rotation import check_overdue, check_unknown_limit
from rotator.core.reasons import ATTENTION_STATES, Reason, TargetState
from rotator.core.rules.conditions import check_target_held
from rotator.core.rules.deadline import add_deadline_findings
from rotator.core.rules.drain import KeyState, RetirementProgress, RetirementStage
from rotator.core.status.target_status import RetiringKeyStatus, TargetStatus, build_target_status
from rotator.core.target import AccessState, DeadlineAction, RotationWindow
from tests.support.samples.builders import (
    DAY,
    FAILURE,
    FOREIGN,
    HELD,
    HOUR,
    NOW,
    SETTINGS,
    WRITTEN,
    A,
    claim,
    issued,
    key_lookups,
    ledger,
    plan,
    policy,
    quarantined,
    retiring,
    served,
    snapshot,
    target,
    without_ledger,
)
from tests.support.tiers import FULL
from tests.unit.core.strategies import snapshots

SECOND = timedelta(seconds=1)
SUSPENDED = Deactivation(Reason.SUSPENDED, NOW)


def target_status(observed: Snapshot) -> TargetStatus:
    """Return the target's status, as commands show it."""
    return build_target_status(observed, plan(observed))


def test_the_remedy_for_a_deleted_key_with_an_unknown_limit_is_shown_once() -> None:
    observed = snapshot(ledger(served=served(terms=None)), lookups=key_lookups(gone=(A,)))
    blocker = check_unknown_limit(observed)
    status = build_target_status(observed, Plan.from_blocker(blocker))
    shown = [(finding.reason, finding.detail) for finding in status.displayed_findings]
    assert shown == [(Reason.GONE, blocker.detail), (Reason.LIMIT_UNKNOWN, "")]


def test_an_idle_target_is_ok_and_shows_its_next_rotation() -> None:
    status = target_status(snapshot())
    assert (status.state, status.served is not None) == (TargetState.OK, True)
    assert status.due_why is Reason.EVERY
    assert status.next_due is not None
    assert status.next_due > NOW
    assert status.consumer_impact == "The served key keeps working."


@pytest.mark.parametrize(
    ("seen", "state"),
    [
        (without_ledger(), TargetState.NEW),
        (
            replace(
                snapshot(), observed_ledger=ObservedLedger(7, NOW, None, Reason.LEDGER_UNREADABLE)
            ),
            TargetState.UNREADABLE,
        ),
        (snapshot(ledger(failure=FAILURE)), TargetState.FAILING),
        (snapshot(ledger(hold=HELD)), TargetState.HELD),
        (snapshot(served_by_peers={A: frozenset({"payroll"})}), TargetState.ATTENTION),
        (snapshot(ledger(retiring=(quarantined(),))), TargetState.OK),
        (snapshot(ledger(foreign=FOREIGN, served=None)), TargetState.FOREIGN),
        (snapshot(ledger(served=served(due_from=NOW - 31 * DAY))), TargetState.DUE),
        (snapshot(ledger(served=served(due_from=NOW - 40 * DAY))), TargetState.OVERDUE),
        (snapshot(ledger(served=served(due_from=NOW - 40 * DAY), hold=HELD)), TargetState.HELD),
    ],
)
def test_the_state_is_the_most_severe_one_that_applies(seen: Snapshot, state: TargetState) -> None:
    assert target_status(seen).state is state


@pytest.mark.slow
@settings(max_examples=600 if FULL else 60, suppress_health_check=list(HealthCheck))
@given(snapshots())
def test_a_state_that_needs_attention_has_a_matching_finding(seen: Snapshot) -> None:
    """Otherwise a command exits with 3, and no notification, metric or check explains why."""
    status = target_status(seen)
    if status.state in ATTENTION_STATES:
        assert status.state in {finding.state for finding in status.findings}


def test_a_key_is_overdue_once_it_is_older_than_the_policy_allows_and_not_before() -> None:
    oldest = NOW - WRITTEN
    strict = replace(snapshot(), target=target(policy=policy(max_age=oldest)))
    assert (target_status(strict).state, target_status(strict).max_age_at) == (TargetState.DUE, NOW)
    strict = replace(snapshot(), target=target(policy=policy(max_age=oldest - SECOND)))
    assert (target_status(strict).state, target_status(strict).max_age_at) == (
        TargetState.OVERDUE,
        NOW - SECOND,
    )
    off = replace(
        strict,
        observed_ledger=replace(strict.observed_ledger, ledger=ledger(deactivation=SUSPENDED)),
    )
    assert target_status(off).max_age_at is None, "a key that is off cannot be too old"


def test_a_key_that_is_still_used_after_the_deadline_blocks_where_it_is_not_to_be_disabled() -> (
    None
):
    strict = RetirementPolicy.from_policy(policy(then=DeadlineAction.KEEP))
    old = retiring(since=NOW - 20 * DAY, checked_at=NOW, last_used_at=NOW)
    status = target_status(snapshot(ledger(retiring=(old,), retirement_policy=strict)))
    assert status.state is TargetState.BLOCKED
    (entry,) = status.retiring
    assert (entry.progress.stage, entry.progress.why) == (RetirementStage.BLOCKED, Reason.BLOCKED)


def test_an_old_key_is_shown_with_its_stage_and_its_times() -> None:
    (entry,) = target_status(snapshot(ledger(retiring=(quarantined(),)))).retiring
    assert (entry.key, entry.progress.stage) == (quarantined(), RetirementStage.QUARANTINE)
    assert entry.grace_ends_at == NOW - DAY
    assert entry.progress.until is not None
    assert entry.progress.until > NOW


def test_all_that_is_remembered_of_a_target_is_shown() -> None:
    ends = NOW + 300 * DAY
    old = quarantined(created_at=NOW - 60 * DAY, since=NOW - 5 * DAY)
    stored_ledger = ledger(
        served=served(expires_at=ends, created_by_rotator=False, created_at=NOW - 30 * DAY),
        retiring=(old,),
        hold=HELD,
        claim=claim(),
        failure=FAILURE,
    )
    observed = snapshot(
        stored_ledger, target=target(policy=policy(max_age=90 * DAY)), store_now=NOW - HOUR
    )
    assert target_status(observed) == TargetStatus(
        target=observed.target,
        state=TargetState.FAILING,
        next_rotation=compute_next_rotation(observed),
        ledger=stored_ledger,
        next_due=NOW + 10 * DAY + HOUR,  # by the clock that is behind
        due_why=Reason.EVERY,
        max_age_at=WRITTEN + 90 * DAY,
        retiring=(
            RetiringKeyStatus(
                key=old,
                progress=RetirementProgress(
                    KeyState.DELETED,
                    NOW - HOUR + 3 * DAY,
                    Reason.SUPERSEDED,
                    RetirementStage.QUARANTINE,
                ),
                grace_ends_at=NOW - 4 * DAY,
            ),
        ),
        hold=HELD,
        claim=claim(),
        claim_expires_at=NOW - HOUR + SETTINGS.claim_timeout,
        limit=None,
        impact=f"The served key keeps working until {format_timestamp(ends)}, when it expires.",
        failure=FAILURE,
        findings=(*plan(observed).findings, check_target_held(observed)),
        observed_at=NOW,
    )


def test_a_change_in_progress_is_shown_with_its_end() -> None:
    status = target_status(snapshot(ledger(claim=claim()), store_now=NOW - HOUR))
    assert status.state is TargetState.CHANGING
    assert status.claim_expires_at == NOW - HOUR + SETTINGS.claim_timeout


@pytest.mark.parametrize(
    ("seen", "says"),
    [
        (without_ledger(), "The value in the secret is unchanged."),
        (snapshot(ledger(foreign=FOREIGN, served=None)), "The foreign value is unchanged."),
        (
            snapshot(ledger(served=None)),
            "Applications have no key yet.",
        ),
        (
            snapshot(ledger(served=served(compromised=True)), lookups=key_lookups(issued())),
            "The served key is compromised and may still work: run `rotator leaked` to revoke it now.",
        ),
        (
            snapshot(
                ledger(served=served(compromised=True)), lookups=key_lookups(issued(disabled=True))
            ),
            "The served key is compromised, so it is replaced and not enabled.",
        ),
        (
            snapshot(ledger(served=served(expires_at=NOW))),
            f"The served key expired at {format_timestamp(NOW)}, so applications' requests are rejected.",
        ),
        (
            snapshot(ledger(), lookups=key_lookups(gone=(A,))),
            "The served key does not work, so applications' requests are rejected.",
        ),
        (
            snapshot(ledger(), lookups=key_lookups(issued(disabled=True))),
            "The served key does not work, so applications' requests are rejected.",
        ),
        (snapshot(ledger(), lookups=key_lookups(issued())), "The served key keeps working."),
        (
            snapshot(ledger(failure=replace(FAILURE, reason=Reason.OUTAGE))),
            "The served key is unchanged, but OpenRouter did not accept it either.",
        ),
        (
            snapshot(ledger(deactivation=SUSPENDED), lookups=key_lookups(issued())),
            "A key that should be disabled still works. rotator keeps trying to disable it.",
        ),
        (
            snapshot(ledger(deactivation=SUSPENDED), lookups=key_lookups(issued(disabled=True))),
            "All of the target's keys are disabled, as intended.",
        ),
        (
            snapshot(ledger(served=served(expires_at=NOW + HOUR))),
            f"The served key keeps working until {format_timestamp(NOW + HOUR)}, when it expires.",
        ),
    ],
)
def test_the_impact_on_applications_is_stated_in_one_sentence(seen: Snapshot, says: str) -> None:
    assert target_status(seen).consumer_impact == says


def test_an_overdue_finding_mentions_the_policys_windows() -> None:
    old = ledger(served=served(due_from=NOW - 90 * DAY))
    night = policy(windows=(RotationWindow(frozenset(range(7)), 120, 240),))
    (finding,) = check_overdue(snapshot(old, target=target(policy=night)))
    assert "within the policy's `windows` (UTC)" in finding.sentence
    assert "Old keys stay enabled" in finding.sentence
    (finding,) = check_overdue(snapshot(old))
    assert "windows" not in finding.sentence
    assert "Old keys" not in finding.sentence


def test_an_untested_key_in_an_unknown_workspace_is_not_reported_as_deleted():
    observed = snapshot(
        ledger(served=served(workspace="hidden")),
        lookups=key_lookups(gone=(A,)),
        unknown_workspaces=frozenset({"hidden"}),
        may_read_values=False,
    )
    reasons = build_target_status(observed, plan(observed)).problem_reasons
    assert reasons == {Reason.WORKSPACE_UNKNOWN, Reason.WRONG_ACCOUNT}


def test_an_old_key_that_waits_for_the_end_of_a_blackout_gets_no_advice_to_retire_it():
    blackout = parse_blackout(f"{NOW:%Y-%m-%d}")
    observed = snapshot(
        ledger(retiring=(retiring(since=NOW - 60 * DAY),)),
        target=target(policy=policy(blackouts=(blackout,))),
    )
    (finding,) = add_deadline_findings(observed, ())
    assert "`blackouts`" in finding.detail
    assert "retire" not in finding.detail


CONTESTED = replace(HELD, reason=Reason.CONTESTED)


def list_reasons(observed: Snapshot) -> list[Reason]:
    return [finding.reason for finding in target_status(observed).findings]


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"hold": CONTESTED}, Reason.CONTESTED),
        ({"hold": HELD}, Reason.HELD),
        ({"served": served(compromised=True)}, Reason.PUT_BACK_COMPROMISED),
    ],
)
def test_a_standing_finding_is_shown_although_planning_stops_early(fields, reason) -> None:
    observed = snapshot(ledger(**fields), may_read_values=False)
    rewritten = replace(observed.secret, version=observed.secret.version + 1, value=None)
    assert list_reasons(replace(observed, secret=rewritten)).count(reason) == 1
    assert list_reasons(snapshot(ledger(claim=claim(), **fields))).count(reason) == 1


@pytest.mark.parametrize(
    ("deactivation", "settings"),
    [(SUSPENDED, {}), (None, {"access": AccessState.SUSPENDED}), (None, {"is_configured": False})],
)
def test_an_inactive_or_removed_target_has_no_standing_findings(deactivation, settings) -> None:
    stored = ledger(hold=CONTESTED, claim=claim(), deactivation=deactivation)
    assert Reason.CONTESTED not in list_reasons(snapshot(stored, target=target(**settings)))
