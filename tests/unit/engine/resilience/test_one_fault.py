"""One fault at one call of a rotation or a removal: the response, and what the ledger records.

`test_fault_table.py` checks the invariants for every fault at every call. These tests check the
exact outcome of the most significant cases.
"""

from copy import replace
from datetime import timedelta

import pytest

from rotator.core.ledger.model import ClaimKind
from rotator.core.reasons import Reason
from rotator.engine.actions.attempt import ActionAttempt
from rotator.engine.actions.retire import _freshness_window_seconds
from rotator.engine.observation.observe import observe
from rotator.errors import TransientError
from tests.support.engine.harness import PATH, POLICY, EngineHarness, target
from tests.support.fakes.faults import Kind, nth

HALF_A_DAY = timedelta(hours=13)


def due_harness() -> EngineHarness:
    """Return a harness whose served key is due for rotation."""
    harness = EngineHarness()
    harness.run()
    harness.clock.advance(HALF_A_DAY)
    return harness


def retiring_harness(stage: str) -> EngineHarness:
    """Return a harness whose old key is now due to be disabled or deleted, depending on `stage`."""
    harness = due_harness()
    harness.run()
    harness.clock.advance(timedelta(hours=1, minutes=1))
    if stage == "delete":
        harness.run()
        harness.clock.advance(timedelta(hours=2, minutes=1))
    return harness


NEW, OLD = True, False
CLAIMED, FREE = ClaimKind.ROTATE, None


@pytest.mark.parametrize(
    ("call", "number", "kind", "failure", "claim", "serves"),
    [
        ("openrouter.create", 1, Kind.ERROR, Reason.UNAVAILABLE, FREE, OLD),
        ("openrouter.create", 1, Kind.REFUSED, Reason.MINT_REFUSED, FREE, OLD),
        ("openrouter.create", 1, Kind.UNSETTLED, Reason.MINT_UNKNOWN, CLAIMED, OLD),
        ("openrouter.create", 1, Kind.NO_EFFECT_LOST, Reason.MINT_UNKNOWN, CLAIMED, OLD),
        ("openrouter.whoami", 1, Kind.ERROR, None, FREE, NEW),
        ("openrouter.whoami", 1, Kind.REFUSED, None, FREE, NEW),
        ("vault.read", 1, Kind.ERROR, None, FREE, NEW),
        ("vault.read", 1, Kind.REFUSED, Reason.REFUSED, FREE, OLD),
        ("vault.write", 1, Kind.ERROR, None, FREE, NEW),
        ("vault.write", 1, Kind.REFUSED, Reason.REFUSED, FREE, OLD),
        ("vault.write", 1, Kind.UNSETTLED, None, FREE, NEW),
        ("vault.write", 1, Kind.NO_EFFECT_LOST, None, FREE, NEW),
        ("vault.read", 2, Kind.ERROR, None, FREE, NEW),
        ("openrouter.create", 1, Kind.UNAUTHORISED, Reason.UNAUTHORISED, FREE, OLD),
        ("vault.write_ledger", 1, Kind.ERROR, Reason.UNAVAILABLE, FREE, OLD),
        ("vault.write_ledger", 1, Kind.UNAUTHORISED, Reason.UNAUTHORISED, FREE, OLD),
        ("vault.write_ledger", 1, Kind.NO_EFFECT_LOST, Reason.UNKNOWN_OUTCOME, FREE, OLD),
        ("vault.write_ledger", 2, Kind.UNAUTHORISED, Reason.UNAUTHORISED, CLAIMED, NEW),
        ("vault.write_ledger", 2, Kind.ERROR, None, FREE, NEW),
        ("vault.write_ledger", 2, Kind.REFUSED, Reason.REFUSED, CLAIMED, NEW),
    ],
)
def test_each_fault_in_a_rotation_leaves_the_expected_failure_claim_and_served_key(
    call: str,
    number: int,
    kind: Kind,
    failure: Reason | None,
    claim: ClaimKind | None,
    serves: bool,
) -> None:
    harness = due_harness()
    before = harness.served_hash()
    harness.faults.choose = nth(call, number, kind)
    report = harness.run()
    assert harness.faults.hit == [(call, kind)]
    assert (report.failure.reason if report.failure is not None else None) is failure
    if report.failure is not None:
        assert report.failure.detail.startswith(call.replace(".", ": "))
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.failure == report.failure
    assert (ledger.claim.kind if ledger.claim is not None else None) is claim
    assert (harness.served_hash() != before) is serves
    harness.run_for(timedelta(hours=1))
    harness.converge()
    assert harness.served_hash() != before


@pytest.mark.parametrize("read", ["vault.read", "openrouter.whoami"])
def test_a_failed_verification_is_an_outage_if_no_key_can_be_verified(read: str) -> None:
    harness = due_harness()
    first_read = nth("vault.read", 1, Kind.ERROR)

    def choose(service: str, name: str, is_write: bool) -> Kind | None:
        if name == "whoami":
            return Kind.ERROR
        return first_read(service, name, is_write) if f"{service}.{name}" == read else None

    harness.faults.choose = choose
    report = harness.run()
    assert report.failure is not None
    assert report.failure.reason is Reason.OUTAGE
    harness.faults.choose = lambda *_: None
    harness.run_for(timedelta(hours=1))
    harness.converge()


def test_a_publish_that_cannot_be_read_back_keeps_its_claim_for_recovery() -> None:
    harness = due_harness()
    lost: list[bool] = []

    def choose(service: str, name: str, is_write: bool) -> Kind | None:
        if (service, name) == ("vault", "write"):
            lost.append(is_write)
            return Kind.UNSETTLED
        return Kind.ERROR if lost and (service, name) == ("vault", "read") else None

    harness.faults.choose = choose
    report = harness.run()
    assert report.failure is not None
    assert report.failure.reason is Reason.PUBLISH_UNKNOWN
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.claim is not None
    harness.faults.choose = lambda *_: None
    harness.run_for(timedelta(hours=1))
    harness.converge()


def test_an_unavailable_vault_is_retried_no_longer_than_the_claim_lasts() -> None:
    harness = due_harness()
    harness.faults.choose = lambda service, name, _: (
        Kind.ERROR if (service, name) == ("vault", "read") else None
    )
    started = harness.clock.now()
    report = harness.run()
    assert report.failure is not None
    assert report.failure.reason is Reason.UNAVAILABLE
    assert harness.clock.now() - started < timedelta(minutes=5)
    harness.faults.choose = lambda *_: None
    harness.run_for(timedelta(hours=1))
    harness.converge()


@pytest.mark.parametrize("stage", ["disable", "delete"])
@pytest.mark.parametrize(
    ("kind", "failure", "claimed"),
    [
        (Kind.ERROR, Reason.UNAVAILABLE, False),
        (Kind.REFUSED, Reason.REFUSED, False),
        (Kind.UNSETTLED, Reason.UNKNOWN_OUTCOME, True),
        (Kind.NO_EFFECT_LOST, Reason.UNKNOWN_OUTCOME, True),
    ],
)
def test_each_fault_in_a_removal_leaves_the_expected_failure_and_claim(
    stage: str, kind: Kind, failure: Reason, claimed: bool
) -> None:
    harness = retiring_harness(stage)
    harness.faults.choose = nth(f"openrouter.{stage}", 1, kind)
    report = harness.run()
    assert report.failure is not None
    assert report.failure.reason is failure
    assert report.failure.detail.startswith(f"openrouter: {stage}: ")
    ledger = harness.ledger()
    assert ledger is not None
    assert (ledger.claim is not None) is claimed
    harness.run_for(timedelta(hours=1))
    harness.converge()


@pytest.mark.parametrize("stage", ["disable", "delete"])
@pytest.mark.parametrize(("seconds", "reads"), [(10, 1), (11, 2)])
def test_a_read_that_took_too_long_is_repeated_before_a_removal(
    stage: str, seconds: int, reads: int
) -> None:
    harness = retiring_harness(stage)
    harness.faults.slow_by = timedelta(seconds=seconds)
    harness.faults.choose = nth("vault.read", 1, Kind.SLOW)
    calls = len(harness.faults.calls)
    assert harness.run().failure is None
    new_calls = harness.faults.calls[calls:]
    before = new_calls[: new_calls.index(f"openrouter.{stage}")]
    assert before.count("vault.read") == reads


@pytest.mark.parametrize("stage", ["disable", "delete"])
def test_a_read_that_became_stale_while_the_intent_was_written_is_repeated(stage: str) -> None:
    harness = retiring_harness(stage)
    harness.faults.slow_by = timedelta(seconds=11)
    slow: list[int] = []

    def choose(service: str, name: str, is_write: bool) -> Kind | None:
        del name, is_write
        # Before a disable, the record of the known files is read after the secret.
        if service == "audit" and "vault.read" in harness.faults.calls[-3:-1] and not slow:
            slow.append(len(harness.faults.calls))
            return Kind.SLOW
        return None

    harness.faults.choose = choose
    report = harness.run()
    assert report.failure is None
    later = harness.faults.calls[slow[0] :]
    assert later.index("vault.read") < later.index(f"openrouter.{stage}")


@pytest.mark.parametrize(
    ("grace", "quarantine", "seconds"),
    [(3600, 7200, 10.0), (8, 7200, 4.0), (3600, 6, 3.0), (1, 7200, 1.0), (3600, 0, 1.0)],
)
def test_a_read_is_fresh_for_ten_seconds_or_half_of_a_short_grace_or_quarantine(
    grace: int, quarantine: int, seconds: float
) -> None:
    waits = replace(
        POLICY, grace=timedelta(seconds=grace), quarantine=timedelta(seconds=quarantine)
    )
    harness = EngineHarness((target(policy=waits),))
    observation = observe(harness.context, harness.targets[0])
    assert (
        _freshness_window_seconds(ActionAttempt.start(harness.context, observation, Reason.DRAINED))
        == seconds
    )


@pytest.mark.parametrize("stage", ["write_ledger", "create", "disable", "delete"])
def test_the_next_try_honors_retry_after(stage: str) -> None:
    harness = retiring_harness(stage) if stage in ("disable", "delete") else due_harness()

    def busy(service: str, name: str, is_write: bool) -> Kind | None:
        if name == stage:
            raise TransientError(service, name, "busy", status=503, retry_after=7200.0 * is_write)
        return None

    harness.faults.choose = busy
    report = harness.run()
    assert report.failure is not None
    assert report.failure.reason is Reason.UNAVAILABLE
    assert report.failure.next_try >= harness.clock.now() + timedelta(hours=2)


@pytest.mark.parametrize("stage", ["disable", "delete"])
def test_a_key_that_is_gone_when_it_is_to_be_removed_is_no_failure(stage: str) -> None:
    harness = retiring_harness(stage)
    ledger = harness.ledger()
    assert ledger is not None
    (old,) = ledger.retiring
    harness.exempt_keys.add(old.hash)
    before_each = harness.faults.before_each

    def delete_it(service: str, name: str, is_write: bool) -> None:
        if name == stage:
            harness.account.keys.pop(old.hash, None)
        before_each(service, name, is_write)

    harness.faults.before_each = delete_it
    report = harness.run()
    assert f"openrouter.{stage}" in harness.faults.calls
    assert report.failure is None
    ledger = harness.ledger()
    assert ledger is not None
    assert (ledger.claim, ledger.retiring) == (None, ())


@pytest.mark.parametrize(
    ("stage", "deed", "goes"),
    [
        ("disable", "nothing", True),
        ("disable", "at most", True),
        ("disable", "used", False),
        ("disable", "gone", False),
        ("delete", "nothing", True),
        ("delete", "gone", False),
        ("delete", "enabled", False),
    ],
)
def test_a_lookup_that_became_stale_in_the_write_queue_is_repeated(
    stage: str, deed: str, goes: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = retiring_harness(stage)
    ledger = harness.ledger()
    assert ledger is not None
    (old,) = ledger.retiring
    harness.exempt_keys.add(old.hash)
    obtain = harness.context.rate_limiter.acquire
    waited: list[str] = []

    def queue(*arguments, **options) -> None:
        if not waited:
            waited.append(deed)
            harness.clock.advance(timedelta(seconds=10 if deed == "at most" else 11))
            if deed == "used":
                harness.account.change(old.hash, last_used_at=harness.clock.now())
            if deed == "gone":
                del harness.account.keys[old.hash]
            if deed == "enabled":
                harness.account.change(old.hash, disabled=False)
        obtain(*arguments, **options)

    monkeypatch.setattr(harness.context.rate_limiter, "acquire", queue)
    before = len(harness.faults.calls)
    report = harness.run()
    assert waited
    assert report.failure is None, "the world moved on; nothing failed"
    new_calls = harness.faults.calls[before:]
    assert (f"openrouter.{stage}" in new_calls) is goes
    if goes:
        if stage == "disable":  # the check of the activity has its own lookup
            new_calls.remove("openrouter.get")
        assert new_calls.count("openrouter.get") == (1 if deed == "at most" else 2)
        assert new_calls.count("vault.metadata") == 1, "in the very same pass"
    else:
        assert new_calls.count("openrouter.get") >= 2


@pytest.mark.parametrize("stage", ["disable", "delete"])
def test_a_secret_that_is_deleted_just_before_a_removal_stops_it(stage: str) -> None:
    harness = retiring_harness(stage)
    before = len(harness.faults.calls)
    triggered: list[str] = []

    def delete_it(service: str, name: str, is_write: bool) -> None:
        del is_write
        if (service, name) == ("vault", "read") and not triggered:
            triggered.append(name)
            # An operator deletes both.
            harness.checker.has_served, harness.checker.other_field_value = (
                set(),
                None,
            )
            harness.vault.delete(PATH)

    harness.faults.before_each = delete_it
    report = harness.run()
    new_calls = harness.faults.calls[before:]
    assert "vault.read" in new_calls
    assert f"openrouter.{stage}" not in new_calls
    assert report.failure is None
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.claim is None


def test_an_old_value_pasted_back_just_before_its_disable_prevents_the_disable() -> None:
    harness = EngineHarness()
    harness.run()
    value, old = dict(harness.vault.current(PATH) or {}), harness.served_hash()
    harness.clock.advance(HALF_A_DAY)
    harness.run()
    harness.clock.advance(timedelta(hours=1, minutes=1))
    before, before_each = len(harness.faults.calls), harness.faults.before_each

    def paste(service: str, name: str, is_write: bool) -> None:
        if name == "read" and harness.served_hash() != old:
            harness.vault.put(PATH, value)
        before_each(service, name, is_write)

    harness.faults.before_each = paste
    report = harness.run()
    assert harness.served_hash() == old
    assert "openrouter.disable" not in harness.faults.calls[before:]
    assert report.failure is None
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.claim is None


def test_an_old_value_pasted_at_the_targets_new_path_prevents_the_disable() -> None:
    harness = EngineHarness()
    harness.run()
    value, old = dict(harness.vault.current(PATH) or {}), harness.served_hash()
    assert old is not None
    harness.clock.advance(HALF_A_DAY)
    harness.run()
    harness.vault.put("secret/new", {"OTHER": "stays"})
    harness.targets = (target(path="secret/new"),)
    harness.has_served.clear()
    harness.run(full=True)
    harness.clock.advance(timedelta(hours=1, minutes=1))
    before, before_each = len(harness.faults.calls), harness.faults.before_each

    def paste(service: str, name: str, is_write: bool) -> None:
        if name == "read" and harness.served_hash("secret/new") != old:
            harness.vault.put("secret/new", value)
        before_each(service, name, is_write)

    harness.faults.before_each = paste
    report = harness.run()
    assert harness.served_hash("secret/new") == old
    assert "openrouter.disable" not in harness.faults.calls[before:]
    assert harness.account.accepts(old)
    assert report.failure is None
    ledger = harness.ledger()
    assert ledger is not None
    assert ledger.claim is None
