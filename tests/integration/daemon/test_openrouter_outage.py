"""Key listings that fail a minute apart make OpenRouter unreachable, whatever the response."""

from contextlib import closing

import pytest

from rotator.errors import ServiceError
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.daemon.timed_daemon import TimedDaemon

pytestmark = pytest.mark.usefixtures("fixed_date")


@pytest.fixture
def daemon(stand, monkeypatch):
    with closing(TimedDaemon(stand, monkeypatch)) as timed:
        yield timed
        stand.sandbox.faults.clear()


def is_unreachable(daemon):
    views = {
        "rotator_openrouter_unreachable 1.0" in daemon.read_metrics(),
        daemon.read_verdict()[1] == "OpenRouter is unreachable",
        "OpenRouter is unreachable" in daemon.daemon.state.summary(),
    }
    assert len(views) == 1, "the metric, the page and systemd's status agree"
    assert "rotator_ready 1.0" in daemon.read_metrics()
    return views.pop()


def wait_for_a_failed_listing(daemon):
    for _ in range(20):
        daemon.wait(5)
        if daemon.daemon.state.listing_failures:
            return
    pytest.fail("no listing has failed")


@pytest.mark.parametrize("kind", [FaultKind.CUT, FaultKind.ERROR, FaultKind.HTML])
def test_one_failed_listing_is_amber_and_a_second_is_red(stand, daemon, kind):
    daemon.restart()
    stand.sandbox.faults.add(Fault(kind=kind, api="openrouter", status=503, count=None))
    wait_for_a_failed_listing(daemon)
    assert daemon.read_verdict() == ("wait", "The account's keys cannot be listed", 0)
    assert not is_unreachable(daemon)
    daemon.wait(61)
    assert is_unreachable(daemon)
    stand.sandbox.faults.clear()
    daemon.wait(61)
    assert daemon.read_verdict() == ("fine", "The only target is healthy", 1)
    assert not is_unreachable(daemon)


def test_a_call_without_a_response_is_followed_up_although_polls_are_rare(stand, daemon):
    stand.write(daemon='watch = "1h"\nresync = "6h"')
    daemon.restart()
    daemon.wait(5)
    stand.sandbox.faults.add(Fault(kind=FaultKind.CUT, api="openrouter", count=None))
    with pytest.raises(ServiceError):
        daemon.daemon.state.context.issuer.credit_totals()
    daemon.settle()
    assert not is_unreachable(daemon)
    daemon.wait(61)
    assert is_unreachable(daemon)
    stand.sandbox.faults.clear()
    daemon.wait(61)
    assert not is_unreachable(daemon)


def test_a_rate_limit_only_delays_the_next_listing_although_polls_are_rare(stand, daemon):
    stand.write(daemon='watch = "1h"\nresync = "6h"')
    daemon.restart()
    daemon.wait(3590)
    stand.sandbox.faults.add(Fault(kind=FaultKind.RATE_LIMIT, path="*/v1/keys", retry_after=90))
    wait_for_a_failed_listing(daemon)
    daemon.wait(100)
    assert daemon.read_verdict()[2] == 1


def test_secrets_that_cannot_be_polled_make_the_page_amber_until_the_next_poll(stand, daemon):
    daemon.restart()
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, path="*/metadata/apps/*", count=None))
    daemon.wait(65)
    assert daemon.read_verdict() == ("wait", "Some secrets cannot be read", 0)
    stand.sandbox.faults.clear()
    daemon.wait(65)
    assert daemon.read_verdict()[0] == "fine"
