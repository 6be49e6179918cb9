"""Which served key `retire` mentions, because a hold has kept it from being replaced."""

from datetime import timedelta

import pytest

from rotator.core.ledger.model import Deactivation, Hold
from rotator.core.reasons import Reason
from rotator.core.rules.held_key import describe_held_key
from tests.support.samples.builders import NOW, ledger, served

HOUR = timedelta(hours=1)


def describe(*, held_hours=1, served_hours=2, reason=Reason.HELD, until=None, **changes):
    hold = Hold(reason, "freeze", "ann", NOW - held_hours * HOUR, until)
    key = served(published_at=NOW - served_hours * HOUR)
    return describe_held_key(ledger(**{"hold": hold, "served": key, **changes}), "billing", NOW)


@pytest.mark.parametrize(
    ("held_hours", "served_hours", "is_named"),
    [(1, 2, True), (48, 72, True), (48, 25, True), (48, 23, False), (2, 1, False)],
)
def test_the_key_is_named_unless_it_was_served_during_the_hold_and_within_a_day(
    held_hours, served_hours, is_named
):
    assert bool(describe(held_hours=held_hours, served_hours=served_hours)) == is_named


@pytest.mark.parametrize(
    "changes",
    [
        {"hold": None},
        {"until": NOW},
        {"reason": Reason.CONTESTED},
        {"served": None},
        {"served": served(compromised=True)},
    ],
)
def test_no_key_is_named_without_an_operator_s_hold_or_without_a_key_to_revoke(changes):
    assert describe(**changes) == ""


def test_only_a_deactivated_target_needs_compromised():
    assert "`rotator rotate billing`" in describe()
    suspension = Deactivation(Reason.SUSPENDED, NOW, "")
    assert "`rotator rotate billing --compromised`" in describe(deactivation=suspension)
