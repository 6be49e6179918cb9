"""What a daemon does and notifies after keys were revoked in OpenRouter's console."""

import re
from datetime import timedelta
from unittest.mock import patch

from rotator.core.monitoring.account_problems import AccountReport
from rotator.core.reasons import Reason
from rotator.daemon.alerts import collect_alerts
from rotator.engine.fleet.trackers import MissingKeyTracker
from rotator.engine.observation.key_watch import poll_key_listing
from rotator.engine.operations.hold import place_hold
from tests.support.engine.harness import EngineHarness, operation, target
from tests.support.engine.watcher import Watcher
from tests.support.samples.builders import A, B, ledger, served, snapshot
from tests.support.scenarios.delays import measured_profile


class Daemon(Watcher):
    """A watcher of some targets, in an account with the measured delays."""

    def __init__(self, names):
        others = (target(name, path=f"secret/{name}") for name in names[1:])
        super().__init__(EngineHarness((target(names[0]), *others)))
        self.account = self.harness.account
        self.account.deviations = measured_profile()
        self.poll()

    def served(self, name):
        return self.reports[name].snapshot.served.hash

    def revoke(self, names, *, delete=True):
        for key_hash in map(self.served, names):
            self.harness.exempt_keys.add(key_hash)
            self.account.set_disabled(key_hash, disabled=True)
            if delete:
                # The invariants about deletions bind rotator, and not the console.
                with patch.object(self.account, "on_delete"):
                    self.account.remove(key_hash)

    def poll(self):
        self.harness.clock.advance(timedelta(minutes=1))
        return self.watch()

    def alerts(self, *, will_retest=True):
        alerts = collect_alerts(
            self.harness.context,
            self.reports,
            {},
            AccountReport(),
            "Vault",
            will_retest=will_retest,
        )
        return {
            alert.text for name in self.reports if name in alerts for alert in alerts[name].alerts
        }

    def advised_commands(self):
        return set(re.findall("`rotator ([^`]*)`", " ".join(self.alerts())))


def test_a_deleted_key_is_replaced_at_the_first_poll_after_its_rejection_without_an_alert():
    daemon = Daemon("a")
    daemon.revoke("a")
    daemon.poll()
    assert daemon.reports["a"].plan.reason is Reason.WRONG_ACCOUNT
    assert "keeps working" not in daemon.reports["a"].status.consumer_impact
    assert daemon.alerts(will_retest=False)
    daemon.harness.clock.advance(timedelta(minutes=10))  # Time without a test proves nothing.
    assert not daemon.alerts()
    daemon.poll()
    assert daemon.account.accepts(daemon.served("a"))


def test_a_key_that_stays_accepted_is_notified_after_two_minutes_and_tested_for_five():
    daemon = Daemon("a")
    daemon.account.deviations.revoked_key_lookup_lag_seconds = 3600
    keys = dict(daemon.account.keys)
    for _ in range(2):  # Both periods start again if the key was visible in between.
        daemon.revoke("a")
        minutes = [(bool(daemon.poll()), bool(daemon.alerts())) for _ in range(8)]
        assert minutes == 2 * [(True, False)] + 4 * [(True, True)] + 2 * [(False, True)]
        assert not daemon.account.keys
        daemon.account.keys = dict(keys)
        daemon.poll()


def test_the_deletion_of_a_replacement_has_its_own_five_minutes():
    tracker = MissingKeyTracker()
    for key_hash, now in ((A, 0.0), (B, 600.0)):
        tested = snapshot(ledger(served=served(key_hash)), served_key_accepted=True)
        tracker.record(tested, now)
        assert tracker.needs_retest(tested)


def test_missing_keys_count_toward_max_dead_and_are_in_the_first_advised_command():
    daemon = Daemon("bcdea")
    daemon.revoke("a")
    daemon.poll()
    daemon.revoke("bcd")
    daemon.poll()
    assert daemon.reports["a"].plan.reason is Reason.TOO_MANY_DEAD
    assert daemon.advised_commands() == {"rotate a b c d"}


def test_the_advised_command_includes_targets_that_are_still_queued():
    daemon = Daemon("abcdef")
    daemon.revoke("abcd")
    daemon.poll()
    daemon.poll()
    daemon.revoke("e")
    poll_key_listing(daemon.harness.context, daemon.snapshots())
    assert daemon.advised_commands() == {"rotate a b c d e"}


def test_the_advised_command_overrides_no_hold_and_replaces_no_disabled_key():
    daemon = Daemon("abcdef")
    place_hold(operation(daemon.harness.context, daemon.harness.targets[4]), "freeze", None)
    daemon.revoke("abcd")
    daemon.poll()
    daemon.revoke("e")
    daemon.revoke("f", delete=False)
    daemon.poll()
    assert daemon.advised_commands() == {"rotate a b c d", "rotate f"}
    daemon.poll()
    assert daemon.advised_commands() == {"rotate a b c d", "rotate e", "rotate f"}


def test_a_command_that_is_too_long_for_a_notification_is_left_to_status():
    names = [letter * 60 for letter in "abcdefghijkl"]
    daemon = Daemon(names)
    daemon.revoke(names)
    daemon.poll()
    daemon.poll()
    assert daemon.advised_commands() == {"status --all"}


def test_keys_that_stay_disabled_do_not_block_the_repair_of_a_deleted_key():
    daemon = Daemon("abcde")
    daemon.revoke("abcd", delete=False)
    daemon.revoke("e")
    daemon.poll()
    daemon.poll()
    assert {daemon.reports[name].plan.reason for name in "abcd"} == {Reason.DISABLED_BY_HAND}
    assert [name for name in "abcde" if daemon.account.accepts(daemon.served(name))] == ["e"]
