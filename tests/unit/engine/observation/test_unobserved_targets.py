"""No key is removed while a target that the process has not observed might be serving it."""

import logging
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from copy import replace
from datetime import timedelta
from hashlib import sha256
from math import inf

import pytest

from rotator.core.reasons import Reason
from rotator.engine.fleet.caches import SingleFlight
from rotator.engine.observation.peer_ledgers import observe_stale_peers
from rotator.engine.reconcile import ReconcileReport, reconcile
from rotator.errors import RejectedError, ServiceError, TransientError
from rotator.ports import SecretMetadata, SecretVersion
from rotator.wait_budget import WaitBudget
from tests.support.engine.harness import PATH, EngineHarness, target
from tests.support.engine.invariants import FIELD
from tests.support.fakes.faults import Faults, Kind, nth
from tests.support.fakes.vault import FakeSecrets, FakeVault

OTHER = "secret/two"

UNAVAILABLE = TransientError("vault", f"read {OTHER}", "no answer in time")
DENIED = RejectedError("vault", f"read {OTHER}", "permission denied", status=403)


class UnreadableSecrets(FakeSecrets):
    """A secret store in which the metadata or the value of one path cannot be read."""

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


def _value(harness: EngineHarness, key_hash: str) -> str:
    """The plaintext of a key that `PATH` has served."""
    for entry in harness.vault.paths[PATH]:
        text = (entry.data or {}).get(FIELD)
        if text is not None and sha256(text.encode()).hexdigest() == key_hash:
            return str(text)
    raise AssertionError(key_hash)


def _harness_with_drained_key(after: timedelta = timedelta(hours=3)) -> tuple[EngineHarness, str]:
    """Return a harness with two targets. The next process may disable the first one's old key."""
    harness = EngineHarness(targets=(target(), target("two", path=OTHER)))
    harness.vault.put(OTHER, {"OTHER": "stays"})
    harness.run(full=True)
    old = harness.served_hash()
    assert old is not None
    harness.clock.advance(timedelta(hours=13))
    harness.run(full=True)
    assert harness.served_hash() != old
    harness.clock.advance(after)
    return harness, old


def _paste_key(harness: EngineHarness, key_hash: str) -> None:
    harness.vault.put(OTHER, {"OTHER": "stays", FIELD: _value(harness, key_hash)})


def _boot(
    harness: EngineHarness, *, blind: ServiceError | None = None, what: str = "metadata"
) -> None:
    """Restart the process. If `blind` is given, reads of the second secret raise that error."""
    harness.process.boot()
    if blind is not None:
        secrets = UnreadableSecrets(harness.vault, harness.faults, blind, what)
        harness.process.context = replace(harness.context, secrets=secrets)


def _restore_vault_access(harness: EngineHarness) -> None:
    harness.process.context = replace(
        harness.context, secrets=FakeSecrets(harness.vault, harness.faults)
    )


def _disabled(harness: EngineHarness, key_hash: str) -> bool:
    key = harness.account.keys.get(key_hash)
    return key is None or key.disabled


def _findings(report: ReconcileReport) -> set[Reason]:
    assert report.plan is not None
    return {finding.reason for finding in report.plan.findings}


@pytest.mark.parametrize("what", ["metadata", "value"])
def test_an_old_key_is_kept_until_every_other_target_has_been_read(
    what: str,
) -> None:
    harness, old = _harness_with_drained_key()
    _paste_key(harness, old)
    _boot(harness, blind=UNAVAILABLE, what=what)
    report = harness.run(full=True)
    assert not _disabled(harness, old)
    assert report.failure is None, "it waits, and nothing of it has failed"
    assert report.wake_at is not None
    harness.run(full=True)
    assert not _disabled(harness, old), "a second look that shows as little changes nothing"
    _restore_vault_access(harness)
    report = harness.run(full=True)
    assert Reason.STILL_SERVED in _findings(report)
    assert not _disabled(harness, old)


def test_a_key_pasted_into_another_secret_during_downtime_is_found_before_any_removal() -> None:
    harness, old = _harness_with_drained_key()
    _paste_key(harness, old)
    _boot(harness)
    report = harness.run(full=True)
    assert Reason.STILL_SERVED in _findings(report)
    assert not _disabled(harness, old)


def test_a_forbidden_secret_protects_only_the_key_that_its_ledger_names() -> None:
    harness, old = _harness_with_drained_key()
    _boot(harness, blind=DENIED)
    harness.run(full=True)
    assert _disabled(harness, old)
    assert harness.context.fleet.index.other_targets_serving(
        harness.served_hash(OTHER) or "", "app"
    ) == {"two"}


def test_a_key_of_an_unreadable_secret_is_kept_where_its_ledger_names_it() -> None:
    harness, old = _harness_with_drained_key()
    _paste_key(harness, old)
    harness.process.boot()
    harness.run(full=True)  # now both ledgers record it
    _boot(harness, blind=DENIED)
    report = harness.run(full=True)
    assert Reason.STILL_SERVED in _findings(report)
    assert not _disabled(harness, old)


def test_the_served_key_of_a_target_with_a_newer_ledger_is_read_from_its_secret() -> None:
    harness, old = _harness_with_drained_key()
    _paste_key(harness, old)
    ledger = next(path for path in harness.vault.paths if path.endswith("targets/two"))
    harness.vault.put(ledger, {"schema": 9_999})
    _boot(harness)
    report = harness.run(full=True)
    assert Reason.STILL_SERVED in _findings(report)
    assert not _disabled(harness, old)


def test_an_unavailable_target_that_was_observed_within_the_resync_interval_blocks_nothing() -> (
    None
):
    harness, old = _harness_with_drained_key(after=timedelta(minutes=30))
    _boot(harness)
    harness.run(full=True)
    assert not _disabled(harness, old), "its grace is not over"
    harness.process.context = replace(
        harness.context, secrets=UnreadableSecrets(harness.vault, harness.faults, UNAVAILABLE)
    )
    harness.clock.advance(timedelta(minutes=50))
    harness.run(full=True)
    assert _disabled(harness, old)


def _passes_under_cron(harness: EngineHarness, passes: int, key_hash: str) -> int:
    """Run `run --once` every 15 minutes; return after how many passes the key was disabled."""
    for number in range(passes):
        _boot(harness, blind=UNAVAILABLE)
        harness.run(full=True)
        if _disabled(harness, key_hash):
            return number
        harness.clock.advance(timedelta(minutes=15))
    return passes


def test_a_damaged_path_delays_removals_for_one_resync_interval_even_under_cron() -> None:
    harness, old = _harness_with_drained_key()
    assert _passes_under_cron(harness, 12, old) == 4
    ledger, versions = harness.ledger("two"), len(harness.vault.paths["state/targets/two"])
    assert ledger is not None
    assert ledger.unread_since is not None
    assert ledger.failure is None
    _passes_under_cron(harness, 2, "")
    assert len(harness.vault.paths["state/targets/two"]) == versions, "it is noted once"
    _boot(harness)
    harness.run(full=True)
    ledger = harness.ledger("two")
    assert ledger is not None
    assert ledger.unread_since is None


def test_a_damaged_path_without_a_ledger_also_delays_removals_for_only_one_interval() -> None:
    harness, old = _harness_with_drained_key()
    harness.vault.forget("state/targets/two")
    assert _passes_under_cron(harness, 12, old) == 4


def test_the_key_that_a_target_with_a_damaged_path_serves_stays() -> None:
    harness, old = _harness_with_drained_key()
    _paste_key(harness, old)
    harness.process.boot()
    harness.run(full=True)  # now its ledger records it
    assert _passes_under_cron(harness, 12, old) == 12


def test_a_single_failed_read_does_not_mark_the_target_as_unread() -> None:
    harness, _ = _harness_with_drained_key()
    _boot(harness)
    harness.faults.choose = nth("vault.metadata", 1, Kind.ERROR)
    assert reconcile(harness.context, harness.targets[1]).failure is not None
    ledgers = harness.vault.paths["state/targets/two"]
    assert not any("unread_since" in (version.data or {}) for version in ledgers)


def test_a_removed_target_whose_secret_cannot_be_read_blocks_no_other() -> None:
    harness, old = _harness_with_drained_key()
    harness.targets = harness.targets[:1]
    _boot(harness, blind=UNAVAILABLE)
    report = harness.run(full=True)
    assert report.failure is None
    assert _disabled(harness, old)
    assert not harness.context.fleet.index.other_targets_serving(
        harness.served_hash(OTHER) or "", "app"
    )


def test_the_keys_of_a_removed_target_without_a_ledger_are_left_alone() -> None:
    harness, old = _harness_with_drained_key()
    theirs = {key.hash: key for key in harness.account.keys.values() if "/two/" in key.name}
    assert len(theirs) == 2
    harness.targets = harness.targets[:1]
    harness.vault.forget("state/targets/two")
    _boot(harness)
    harness.run(full=True)
    assert _disabled(harness, old)
    assert {key: harness.account.keys.get(key) for key in theirs} == theirs


@pytest.mark.parametrize(
    "problem", ["no ledger", "a ledger of a newer version", "a key put by hand"]
)
def test_a_command_checks_what_other_targets_serve_just_before_a_removal(problem: str) -> None:
    harness, old = _harness_with_drained_key()
    _paste_key(harness, old)
    if problem == "no ledger":
        harness.vault.forget("state/targets/two")
    if problem == "a ledger of a newer version":
        harness.vault.put("state/targets/two", {"schema": 99})
    _boot(harness)
    report = reconcile(harness.context, harness.targets[0])
    assert Reason.STILL_SERVED in _findings(report)
    assert not _disabled(harness, old)


def test_a_peer_is_observed_again_only_after_the_resync_interval() -> None:
    harness, _ = _harness_with_drained_key()
    _boot(harness)
    assert observe_stale_peers(harness.context, "app", ()) == ()
    calls = len(harness.faults.calls)
    harness.clock.advance(harness.context.settings.resync)
    assert observe_stale_peers(harness.context, "app", ()) == ()
    assert len(harness.faults.calls) == calls
    harness.clock.advance(timedelta(seconds=1))
    assert observe_stale_peers(harness.context, "app", ()) == ()
    # The last read is of the known files, because the peer has an old key after its grace period.
    assert harness.faults.calls[calls:] == [
        "vault.read_ledger",
        "vault.metadata",
        "vault.read_ledger",
    ]


def test_a_deleted_or_never_written_secret_does_not_block_removals() -> None:
    harness, old = _harness_with_drained_key()
    harness.has_served.discard("two")  # an operator removes the key
    harness.vault.delete(OTHER)
    harness.targets = (*harness.targets, target("new", path="secret/new"))
    _boot(harness)
    reconcile(harness.context, harness.targets[0])
    assert _disabled(harness, old)


@pytest.mark.parametrize(("timeout", "seconds"), [(300, 15), (40, 10)])
def test_a_removal_blocked_by_a_peer_logs_the_reason_and_is_retried_soon(
    timeout: int, seconds: int, caplog: pytest.LogCaptureFixture
) -> None:
    harness, old = _harness_with_drained_key()
    limits = replace(harness.context.settings, claim_timeout=timedelta(seconds=timeout))
    _boot(harness, blind=UNAVAILABLE)
    harness.process.context = replace(harness.context, settings=limits)
    with caplog.at_level(logging.INFO):
        report = reconcile(harness.context, harness.targets[0])
    assert report.failure is None
    assert report.wake_at == report.finished_at + timedelta(seconds=seconds)
    assert caplog.messages[-1].endswith("rotator is waiting for two.")
    assert not _disabled(harness, old)


class SlowFirstRead:
    """Reads peers like the daemon, but pauses the first worker's read until `resume` is set."""

    def __init__(self, harness: EngineHarness) -> None:
        self.context = replace(harness.context, run_in_parallel=self)
        self.peers_read: list[str] = []
        self.has_begun, self.resume = threading.Event(), threading.Event()

    def __call__(self, work, targets, timeout) -> None:
        if not self.has_begun.is_set():
            self.has_begun.set()
            assert self.resume.wait(30)
        for peer in targets:
            self.peers_read.append(peer.name)
            work(peer)


@pytest.fixture
def slow_read() -> Iterator[SlowFirstRead]:
    """A worker of `app` that has begun to read two stale peers."""
    harness = EngineHarness(targets=(target(), target("two", path=OTHER), target("3", path="s/3")))
    slow_read = SlowFirstRead(harness)
    with ThreadPoolExecutor(1) as pool:
        first_worker = pool.submit(observe_stale_peers, slow_read.context, "app", ())
        assert slow_read.has_begun.wait(30)
        yield slow_read
        slow_read.resume.set()
        assert first_worker.result() == ()


def test_concurrent_workers_share_one_read_of_each_stale_peer(slow_read, monkeypatch) -> None:
    acquire = SingleFlight.acquire

    def resume_and_acquire(lock, timeout=None):
        slow_read.resume.set()
        return acquire(lock, timeout)

    monkeypatch.setattr(SingleFlight, "acquire", resume_and_acquire)
    assert observe_stale_peers(slow_read.context, "two", ()) == ()
    assert slow_read.peers_read == ["two", "3", "app"]


@pytest.mark.parametrize(("timeout", "budget"), [(3.0, inf), (None, 3.0)])
def test_an_emergency_does_not_wait_for_another_worker_s_read(slow_read, timeout, budget) -> None:
    context = replace(slow_read.context, wait_budget=WaitBudget(seconds=budget))
    assert observe_stale_peers(context, "two", (), timeout) == ()
    assert slow_read.peers_read == ["app", "3"]
