"""No key is removed while a target that the process has not observed might be serving it."""

from __future__ import annotations

import logging
from dataclasses import replace
from datetime import timedelta
from hashlib import sha256

import pytest

from rotator.core.reasons import Reason
from rotator.engine.observation.peer_ledgers import observe_stale_peers
from rotator.engine.reconcile import ReconcileReport, reconcile
from rotator.errors import RejectedError, ServiceError, TransientError
from rotator.ports import SecretMetadata, SecretVersion
from tests.support.fakes.faults import Faults, Kind, nth
from tests.support.fakes.vault import FakeSecrets, FakeVault
from tests.unit.engine.harness import PATH, Lab, target
from tests.unit.engine.invariants import FIELD

OTHER = "secret/two"

AWAY = TransientError("vault", f"read {OTHER}", "no answer in time")
DENIED = RejectedError("vault", f"read {OTHER}", "permission denied", status=403)


class Blind(FakeSecrets):
    """Secrets of which one path's metadata, or its value, cannot be read."""

    def __init__(
        self, vault: FakeVault, faults: Faults, error: ServiceError, what: str = "metadata"
    ) -> None:
        super().__init__(vault, faults)
        self._error, self._what = error, what

    def metadata(self, path: str) -> SecretMetadata:
        if path == OTHER and self._what == "metadata":
            raise self._error
        return super().metadata(path)

    def read(self, path: str, version: int | None = None) -> SecretVersion:
        if path == OTHER:
            raise self._error
        return super().read(path, version)


def _value(lab: Lab, key_hash: str) -> str:
    """The plaintext of a key that `PATH` has served."""
    for entry in lab.vault.paths[PATH]:
        text = (entry.data or {}).get(FIELD)
        if text is not None and sha256(text.encode()).hexdigest() == key_hash:
            return str(text)
    raise AssertionError(key_hash)


def _old_key_about_to_go(after: timedelta = timedelta(hours=3)) -> tuple[Lab, str]:
    """Two targets; the first one's old key could be disabled by whoever starts next."""
    lab = Lab(targets=(target(), target("two", path=OTHER)))
    lab.vault.put(OTHER, {"OTHER": "stays"})
    lab.run(full=True)
    old = lab.served_hash()
    assert old is not None
    lab.clock.advance(timedelta(hours=13))
    lab.run(full=True)
    assert lab.served_hash() != old
    lab.clock.advance(after)
    return lab, old


def _put_by_hand(lab: Lab, key_hash: str) -> None:
    lab.vault.put(OTHER, {"OTHER": "stays", FIELD: _value(lab, key_hash)})


def _boot(lab: Lab, *, blind: ServiceError | None = None, what: str = "metadata") -> None:
    """Start the process anew; it knows nothing, and may not be able to read the second secret."""
    lab.process.boot()
    if blind is not None:
        secrets = Blind(lab.vault, lab.faults, blind, what)
        lab.process.context = replace(lab.context, secrets=secrets)


def _sees_again(lab: Lab) -> None:
    lab.process.context = replace(lab.context, secrets=FakeSecrets(lab.vault, lab.faults))


def _disabled(lab: Lab, key_hash: str) -> bool:
    found = lab.account.keys.get(key_hash)
    return found is None or found.disabled


def _findings(report: ReconcileReport) -> set[Reason]:
    assert report.plan is not None
    return {each.reason for each in report.plan.findings}


@pytest.mark.parametrize("what", ["metadata", "value"])
def test_an_old_key_is_kept_until_every_other_target_has_been_read(
    what: str,
) -> None:
    lab, old = _old_key_about_to_go()
    _put_by_hand(lab, old)
    _boot(lab, blind=AWAY, what=what)
    report = lab.run(full=True)
    assert not _disabled(lab, old)
    assert report.failure is None, "it waits, and nothing of it has failed"
    assert report.wake_at is not None
    lab.run(full=True)
    assert not _disabled(lab, old), "a second look that shows as little changes nothing"
    _sees_again(lab)
    report = lab.run(full=True)
    assert Reason.STILL_SERVED in _findings(report)
    assert not _disabled(lab, old)


def test_a_key_pasted_into_another_secret_during_downtime_is_found_before_any_removal() -> None:
    lab, old = _old_key_about_to_go()
    _put_by_hand(lab, old)
    _boot(lab)
    report = lab.run(full=True)
    assert Reason.STILL_SERVED in _findings(report)
    assert not _disabled(lab, old)


def test_a_forbidden_secret_protects_only_the_key_that_its_ledger_names() -> None:
    lab, old = _old_key_about_to_go()
    _boot(lab, blind=DENIED)
    lab.run(full=True)
    assert _disabled(lab, old)
    assert lab.context.fleet.index.other_targets_serving(lab.served_hash(OTHER) or "", "app") == {
        "two"
    }


def test_a_key_of_an_unreadable_secret_is_kept_where_its_ledger_names_it() -> None:
    lab, old = _old_key_about_to_go()
    _put_by_hand(lab, old)
    lab.process.boot()
    lab.run(full=True)  # now both ledgers say so
    _boot(lab, blind=DENIED)
    report = lab.run(full=True)
    assert Reason.STILL_SERVED in _findings(report)
    assert not _disabled(lab, old)


def test_the_served_key_of_a_target_with_a_newer_ledger_is_read_from_its_secret() -> None:
    lab, old = _old_key_about_to_go()
    _put_by_hand(lab, old)
    ledger = next(path for path in lab.vault.paths if path.endswith("targets/two"))
    lab.vault.put(ledger, {"schema": 9_999})
    _boot(lab)
    report = lab.run(full=True)
    assert Reason.STILL_SERVED in _findings(report)
    assert not _disabled(lab, old)


def test_an_unavailable_target_that_was_observed_within_the_resync_interval_blocks_nothing() -> (
    None
):
    lab, old = _old_key_about_to_go(after=timedelta(minutes=30))
    _boot(lab)
    lab.run(full=True)
    assert not _disabled(lab, old), "its grace is not over"
    lab.process.context = replace(lab.context, secrets=Blind(lab.vault, lab.faults, AWAY))
    lab.clock.advance(timedelta(minutes=50))
    lab.run(full=True)
    assert _disabled(lab, old)


def _passes_under_cron(lab: Lab, passes: int, key_hash: str) -> int:
    """Run `run --once` every 15 minutes; return after how many passes the key was disabled."""
    for number in range(passes):
        _boot(lab, blind=AWAY)
        lab.run(full=True)
        if _disabled(lab, key_hash):
            return number
        lab.clock.advance(timedelta(minutes=15))
    return passes


def test_a_damaged_path_delays_removals_for_one_resync_interval_even_under_cron() -> None:
    lab, old = _old_key_about_to_go()
    assert _passes_under_cron(lab, 12, old) == 4
    ledger, versions = lab.ledger("two"), len(lab.vault.paths["state/targets/two"])
    assert ledger is not None
    assert ledger.unread_since is not None
    assert ledger.failure is None
    _passes_under_cron(lab, 2, "")
    assert len(lab.vault.paths["state/targets/two"]) == versions, "it is noted once"
    _boot(lab)
    lab.run(full=True)
    ledger = lab.ledger("two")
    assert ledger is not None
    assert ledger.unread_since is None


def test_a_damaged_path_without_a_ledger_also_delays_removals_for_only_one_interval() -> None:
    lab, old = _old_key_about_to_go()
    lab.vault.forget("state/targets/two")
    assert _passes_under_cron(lab, 12, old) == 4


def test_the_key_that_a_target_with_a_damaged_path_serves_stays() -> None:
    lab, old = _old_key_about_to_go()
    _put_by_hand(lab, old)
    lab.process.boot()
    lab.run(full=True)  # now its ledger says so
    assert _passes_under_cron(lab, 12, old) == 12


def test_a_single_failed_read_does_not_mark_the_target_as_unread() -> None:
    lab, _ = _old_key_about_to_go()
    _boot(lab)
    lab.faults.choose = nth("vault.metadata", 1, Kind.ERROR)
    assert reconcile(lab.context, lab.targets[1]).failure is not None
    ledgers = lab.vault.paths["state/targets/two"]
    assert not any("unread_since" in (each.data or {}) for each in ledgers)


def test_a_removed_target_whose_secret_cannot_be_read_blocks_no_other() -> None:
    lab, old = _old_key_about_to_go()
    lab.targets = lab.targets[:1]
    _boot(lab, blind=AWAY)
    report = lab.run(full=True)
    assert report.failure is None
    assert _disabled(lab, old)
    assert not lab.context.fleet.index.other_targets_serving(lab.served_hash(OTHER) or "", "app")


def test_the_keys_of_a_removed_target_without_a_ledger_are_left_alone() -> None:
    lab, old = _old_key_about_to_go()
    theirs = {each.hash: each for each in lab.account.keys.values() if "/two/" in each.name}
    assert len(theirs) == 2
    lab.targets = lab.targets[:1]
    lab.vault.forget("state/targets/two")
    _boot(lab)
    lab.run(full=True)
    assert _disabled(lab, old)
    assert {key: lab.account.keys.get(key) for key in theirs} == theirs


@pytest.mark.parametrize(
    "trouble", ["no ledger", "a ledger of a newer version", "a key put by hand"]
)
def test_a_command_checks_what_other_targets_serve_just_before_a_removal(trouble: str) -> None:
    lab, old = _old_key_about_to_go()
    _put_by_hand(lab, old)
    if trouble == "no ledger":
        lab.vault.forget("state/targets/two")
    if trouble == "a ledger of a newer version":
        lab.vault.put("state/targets/two", {"schema": 99})
    _boot(lab)
    report = reconcile(lab.context, lab.targets[0])
    assert Reason.STILL_SERVED in _findings(report)
    assert not _disabled(lab, old)


def test_a_peer_is_observed_again_only_after_the_resync_interval() -> None:
    lab, _ = _old_key_about_to_go()
    _boot(lab)
    assert observe_stale_peers(lab.context, "app") == ()
    calls = len(lab.faults.calls)
    lab.clock.advance(lab.context.settings.resync)
    assert observe_stale_peers(lab.context, "app") == ()
    assert len(lab.faults.calls) == calls
    lab.clock.advance(timedelta(seconds=1))
    assert observe_stale_peers(lab.context, "app") == ()
    assert lab.faults.calls[calls:] == ["vault.read_ledger", "vault.metadata"]


def test_a_deleted_or_never_written_secret_does_not_block_removals() -> None:
    lab, old = _old_key_about_to_go()
    lab.began.discard("two")  # a person takes it away
    lab.vault.delete(OTHER)
    lab.targets = (*lab.targets, target("new", path="secret/new"))
    _boot(lab)
    reconcile(lab.context, lab.targets[0])
    assert _disabled(lab, old)


@pytest.mark.parametrize(("timeout", "seconds"), [(300, 15), (40, 10)])
def test_a_removal_blocked_by_a_peer_logs_the_reason_and_is_retried_soon(
    timeout: int, seconds: int, caplog: pytest.LogCaptureFixture
) -> None:
    lab, old = _old_key_about_to_go()
    limits = replace(lab.context.settings, claim_timeout=timedelta(seconds=timeout))
    _boot(lab, blind=AWAY)
    lab.process.context = replace(lab.context, settings=limits)
    with caplog.at_level(logging.INFO):
        report = reconcile(lab.context, lab.targets[0])
    assert report.failure is None
    assert report.wake_at == report.finished_at + timedelta(seconds=seconds)
    assert caplog.messages[-1].endswith("rotator is waiting for two.")
    assert not _disabled(lab, old)
