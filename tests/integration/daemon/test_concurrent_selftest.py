"""A daemon that sees the keys of a running self-test neither reports nor changes them."""

import logging

from rotator.engine.selftest.throwaway import ThrowawayKeys
from rotator.web.summary import collect_notices
from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.stand import Stand


def test_a_daemon_ignores_the_keys_of_a_selftest(stand: Stand, monkeypatch, caplog) -> None:
    # `instant_sleep` would make the daemon's deadlines pass.
    monkeypatch.setattr("rotator.engine.selftest.calls.MAX_WRITES_PER_MINUTE", 6000)
    # The command replaces the root logger's handlers and level while it runs.
    monkeypatch.setattr(logging.getLogger("rotator"), "handlers", [caplog.handler])
    caplog.set_level(logging.WARNING, "rotator")
    assert stand.call("run", "--once").exit_code == 0
    clean_up, observed = ThrowawayKeys.clean_up, []

    with running(stand) as daemon:
        wait_until_resynced(daemon)
        earlier = len(stand.events())

        def resync() -> None:
            last = daemon.state.resynced_at
            daemon._account_watcher.resync_job.start()
            daemon._account_watcher.resync_job.join(60)
            assert daemon.state.resynced_at != last

        def resync_first(keys: ThrowawayKeys):
            before = stand.issued()
            resync()
            observed.append((stand.issued() == before, collect_notices(daemon.state, None)))
            return clean_up(keys)

        monkeypatch.setattr(ThrowawayKeys, "clean_up", resync_first)
        result = stand.call("selftest", "--yes")
        assert result.exit_code == 0, result.output
        resync()
        events = stand.events()[earlier:]

    assert observed == [(True, [])]
    assert caplog.messages == []
    resyncs = [event for event in events if event["event"] == "resync"]
    assert {event["orphans"] for event in resyncs} == {0}
    assert max(event["foreign"] for event in resyncs) == 6
    assert not any(key in str(events) for key in stand.issued().keys() - {stand.served()})
    assert stand.call("status").exit_code == 0
