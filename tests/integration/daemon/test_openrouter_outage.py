"""A metric shows that OpenRouter is unreachable, from the calls that the daemon makes anyway."""

from datetime import timedelta

import pytest

from rotator.core.keys.model import NewKeySpec
from rotator.daemon.loop import Daemon
from rotator.errors import ServiceError
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.daemon.harness import running, wait_until_resynced, web_views
from tests.support.stand import eventually


def test_two_calls_a_minute_apart_without_a_response_make_openrouter_unreachable(
    stand, monkeypatch, instant_sleep
):
    monkeypatch.setattr(Daemon, "_schedule_periodic_jobs", lambda _: None)
    with running(stand, stand.times) as daemon:
        wait_until_resynced(daemon)
        eventually(lambda: not daemon.state.watchdog.activities(), "no job calls OpenRouter")
        issuer = daemon.state.context.issuer
        _, metrics = web_views(daemon)

        def is_unreachable():
            assert b"rotator_ready 1.0" in metrics.render()
            return b"rotator_openrouter_unreachable 1.0" in metrics.render()

        def fail_after(seconds, kind, call=issuer.credit_totals):
            stand.times.advance(timedelta(seconds=seconds))
            stand.sandbox.faults.add(Fault(kind=kind, api="openrouter", status=502, count=None))
            with pytest.raises(ServiceError):
                call()
            stand.sandbox.faults.clear()
            return is_unreachable()

        assert not fail_after(0, FaultKind.CUT)
        assert not fail_after(30, FaultKind.CUT)
        assert fail_after(30, FaultKind.CUT)
        assert not fail_after(0, FaultKind.ERROR), "OpenRouter's own error is a response"
        assert not fail_after(0, FaultKind.CUT)
        stand.times.advance(timedelta(minutes=2))
        assert not is_unreachable(), "only one call has failed"
        assert fail_after(0, FaultKind.HTML, issuer.activity), "a proxy's page is no response"
        issuer.credit_totals()
        assert not is_unreachable()
        assert not fail_after(0, FaultKind.CUT)
        assert fail_after(60, FaultKind.CUT, lambda: issuer.create(NewKeySpec("new")))
