"""Spending stays complete, or is a lower bound, if keys leave the ledger between two resyncs."""

from datetime import timedelta

from rotator.core.keys.model import NewKeySpec, SpendCounters
from rotator.core.model.request import OperatorRequest
from rotator.core.target import DrainPolicy, RotationPolicy
from rotator.engine.observation.key_listing import list_account_keys
from rotator.engine.storage.usage_reports import read_stored_usage
from rotator.engine.usage import collect_current_usage, update_usage
from tests.support.engine.harness import PATH, EngineHarness, target
from tests.support.engine.invariants import FIELD

SECOND = timedelta(seconds=1)
POLICY = RotationPolicy(grace=SECOND, drain=DrainPolicy(quiet_for=SECOND), quarantine=SECOND)


def spend_and_rotate(times, *, polls):
    """Let each of `times` keys spend $1. Return the harness, and how often the polls saved."""
    harness = EngineHarness((target(policy=POLICY),))
    harness.clock.on_advance = lambda: None
    # A ledger keeps an adopted key for longer, so its unfinished reading cannot reveal the gap.
    harness.vault.put(
        PATH, {"OTHER": "stays", FIELD: harness.account.make(NewKeySpec("adopted")).secret.reveal()}
    )
    harness.run(full=True)
    context = harness.context
    version = read_stored_usage(context.ledgers)[0].version
    for _ in range(times):
        harness.account.use(harness.served_hash(), 1.0)
        harness.account.change(harness.served_hash(), credits=SpendCounters(1.0, 1.0, 1.0, 1.0))
        harness.clock.advance(SECOND)
        harness.run(request=OperatorRequest())
        while harness.ledger().retiring:
            harness.clock.advance(20 * SECOND)
            report = harness.run()
        harness.clock.advance(SECOND)
        if polls:
            update_usage(context, [report.snapshot], list_account_keys(context, frozenset()))
    return harness, read_stored_usage(context.ledgers)[0].version - version


def report_spending(harness):
    context = harness.start_process().context
    now = harness.clock.now()
    keys = list_account_keys(context, frozenset()).keys
    usage, *_ = collect_current_usage(context, harness.targets, keys, now, threads=1)
    undercounted = usage.find_undercounted_targets(now - timedelta(days=1))
    return usage.get_target_spending("app").credits.monthly, "app" in undercounted


def test_the_polls_save_the_spending_before_the_ledger_forgets_a_key():
    harness, _ = spend_and_rotate(8, polls=True)
    assert report_spending(harness) == (8.0, False)


def test_occasional_deletions_cause_no_write():
    harness, writes = spend_and_rotate(2, polls=True)
    assert (writes, report_spending(harness)) == (0, (2.0, False))


def test_a_key_that_no_poll_has_seen_makes_the_total_a_lower_bound():
    harness, _ = spend_and_rotate(8, polls=False)
    assert report_spending(harness) == (6.0, True)
