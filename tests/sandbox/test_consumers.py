"""The simulated consumers see what an application would see."""

import hashlib
import time
from collections.abc import Callable

import pytest

from rotator.sandbox.consumers import ConsumerFleet, ConsumerTarget, Report
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.server import Sandbox

TARGET = ConsumerTarget("billing", "secret", "apps/billing", "KEY")
WAIT_SECONDS = 30.0
"""The timeout of each wait, in seconds."""

SHORT_TIMEOUT_SECONDS = 5.0
"""A timeout that a stalled request exceeds, but a healthy one on a busy machine does not."""


def serve_new_key(sandbox: Sandbox, target: ConsumerTarget = TARGET) -> str:
    """Create a key, write it to the target's secret, and return its hash."""
    authorization = f"Bearer {sandbox.management_key}"
    created = sandbox.account.create_key(authorization, {"name": target.name})
    sandbox.vault.write(target.path, {target.field: created["key"]})
    hash_: str = created["data"]["hash"]
    return hash_


def fleet(
    sandbox: Sandbox,
    *targets: ConsumerTarget,
    cache_for: float = 0.0,
    timeout: float = 10.0,
    read_timeout: float | None = None,
    token: str | None = None,
) -> ConsumerFleet:
    return ConsumerFleet(
        targets or (TARGET,),
        openrouter_url=sandbox.openrouter_url,
        vault_url=sandbox.vault_url,
        vault_token=token or sandbox.vault_token,
        rate=50.0,
        cache_for=cache_for,
        timeout=timeout,
        read_timeout=read_timeout,
    )


def wait_for(running: ConsumerFleet, condition: Callable[[Report], bool]) -> Report:
    """Poll the fleet's report until it meets the condition, and return that report."""
    end = time.monotonic() + WAIT_SECONDS
    while not condition(report := running.report()):
        assert time.monotonic() < end, report
        time.sleep(0.01)
    return report


def test_no_call_fails_during_a_rotation_with_a_grace_period(sandbox: Sandbox) -> None:
    old = serve_new_key(sandbox)
    running = fleet(sandbox).start()
    wait_for(running, lambda report: report.calls_by_key.get(("billing", old), 0) >= 3)
    new = serve_new_key(sandbox)
    wait_for(running, lambda report: report.calls_by_key.get(("billing", new), 0) >= 3)
    sandbox.account.set_disabled(old, disabled=True)
    before = running.report().calls
    wait_for(running, lambda report: report.calls >= before + 3)
    report = running.stop()

    assert report.failures == ()
    assert report.calls == sum(report.calls_by_key.values())
    assert set(report.calls_by_key) == {("billing", old), ("billing", new)}


def test_a_disabled_key_that_is_still_served_fails_every_call(sandbox: Sandbox) -> None:
    served = serve_new_key(sandbox)
    with fleet(sandbox) as running:
        good = wait_for(running, lambda report: report.calls >= 3)
        assert good.failures == ()
        sandbox.account.set_disabled(served, disabled=True)
        wait_for(running, lambda report: len(report.failures) >= 5)
    report = running.report()

    assert {(failure.status, failure.what) for failure in report.failures} == {(401, "HTTP 401")}
    assert {failure.key_hash for failure in report.failures} == {served}
    assert report.calls == len(report.failures) + report.calls_by_key["billing", served]


def test_a_cached_key_stays_in_use_and_its_401_counts_as_a_failure(sandbox: Sandbox) -> None:
    old = serve_new_key(sandbox)
    with fleet(sandbox, cache_for=3600) as running:
        wait_for(running, lambda report: report.calls >= 2)
        serve_new_key(sandbox)
        sandbox.account.set_disabled(old, disabled=True)
        report = wait_for(running, lambda report: len(report.failures) >= 3)

    assert {failure.key_hash for failure in report.failures} == {old}
    assert report.reads == 1


def test_a_consumer_keeps_its_key_when_a_read_fails(sandbox: Sandbox) -> None:
    serve_new_key(sandbox)
    with fleet(sandbox) as running:
        wait_for(running, lambda report: report.calls >= 2)
        sandbox.vault.sealed = True
        report = wait_for(running, lambda report: report.failed_reads >= 3)

    assert report.failures == ()


def test_a_read_that_times_out_delays_calls_only_briefly(sandbox: Sandbox) -> None:
    serve_new_key(sandbox)
    with fleet(sandbox, read_timeout=SHORT_TIMEOUT_SECONDS) as running:
        wait_for(running, lambda report: report.calls >= 2)
        sandbox.faults.add(Fault(kind=FaultKind.LATENCY, seconds=60, api="vault"))
        before = running.report().calls
        report = wait_for(running, lambda report: report.calls >= before + 5)

    assert report.failures == ()
    assert report.failed_reads == 1


def test_without_a_key_every_call_fails_with_no_key(sandbox: Sandbox) -> None:
    serve_new_key(sandbox)
    unauthorized_token = sandbox.vault.add_token(("none",))
    with fleet(sandbox, token=unauthorized_token) as running:
        report = wait_for(running, lambda report: len(report.failures) >= 2)

    assert {(f.status, f.what, f.key_hash) for f in report.failures} == {(0, "no key", None)}


@pytest.mark.parametrize(
    ("fault", "status"),
    [
        (Fault(kind=FaultKind.CUT, path="/api/v1/chat/*"), 0),
        (Fault(kind=FaultKind.CUT, reset=True, path="/api/v1/chat/*"), 0),
        (Fault(kind=FaultKind.TRUNCATE, path="/api/v1/chat/*"), 0),
        (Fault(kind=FaultKind.HTML, status=200, path="/api/v1/chat/*"), 0),
        (Fault(kind=FaultKind.ERROR, status=503, path="/api/v1/chat/*"), 503),
    ],
)
def test_a_faulty_response_is_one_failure_and_the_next_call_succeeds(
    sandbox: Sandbox, fault: Fault, status: int
) -> None:
    serve_new_key(sandbox)
    sandbox.faults.add(fault)
    with fleet(sandbox) as running:
        report = wait_for(running, lambda report: sum(report.calls_by_key.values()) >= 2)

    assert [failure.status for failure in report.failures] == [status]


def test_twenty_consumers_each_call_with_their_own_key(sandbox: Sandbox) -> None:
    targets = [ConsumerTarget(f"app-{n}", "secret", f"apps/{n}", "KEY") for n in range(20)]
    hashes = {(target.name, serve_new_key(sandbox, target)) for target in targets}
    with fleet(sandbox, *targets, cache_for=0.05) as running:
        wait_for(running, lambda report: len(report.calls_by_key) == 20 and report.calls >= 200)
    report = running.report()

    assert report.failures == ()
    assert set(report.calls_by_key) == hashes


def test_no_plaintext_appears_in_the_repr_of_a_report_or_a_fleet(sandbox: Sandbox) -> None:
    served = serve_new_key(sandbox)
    plaintext = sandbox.vault.read("apps/billing")["data"]["KEY"]
    sandbox.account.set_disabled(served, disabled=True)
    running = fleet(sandbox).start()
    wait_for(running, lambda report: len(report.failures) >= 1)
    report = running.stop()

    assert hashlib.sha256(plaintext.encode()).hexdigest() == served
    assert served in repr(report)
    assert plaintext not in repr(report) + repr(running) + repr(vars(running))


def test_a_call_that_times_out_is_one_failure_and_the_next_call_succeeds(
    sandbox: Sandbox,
) -> None:
    serve_new_key(sandbox)
    sandbox.faults.add(Fault(kind=FaultKind.LATENCY, seconds=60, path="/api/v1/chat/*"))
    with fleet(sandbox, timeout=SHORT_TIMEOUT_SECONDS) as running:
        report = wait_for(running, lambda report: sum(report.calls_by_key.values()) >= 2)

    assert [failure.what for failure in report.failures] == ["TimeoutError"]
