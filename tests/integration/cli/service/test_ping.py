"""`rotator service install --ping`, and the pings of single runs and of the daemon."""

import stat
import threading
from unittest import mock

import pytest

from rotator.adapters import notify
from rotator.core.monitoring.health import Health
from rotator.daemon.ping import PING_INTERVAL_SECONDS, PingJob
from rotator.secret import Secret
from tests.support.docs.guides import blocks
from tests.support.network.loopback import Receiver, drip, raw, read_message
from tests.support.stand import eventually

INSTALL = ("service", "install", "--yes")
PING = '[notify]\nping = { env = "PING" }\n'


@pytest.fixture
def switch():
    with Receiver() as server:
        yield server


def call(stand, *arguments: str, code: int = 0, **environment: str) -> str:
    result = stand.call(*arguments, **environment)
    assert result.exit_code == code, result.output
    assert "private-token" not in result.output
    return result.output


def test_the_documented_command_makes_each_run_ping(embedded, machine, switch) -> None:
    (block,) = blocks("monitoring.md", "Detect that rotator has stopped")
    url = f"{switch.url()}?status=up&msg=OK&ping="
    output = call(embedded, *block.replace("URL", url).split()[1:], "--yes")
    assert "Sent a first ping. Confirm that the switch shows it" in output
    assert "after an hour without a ping" in output
    assert "rotator notify add" in output
    config = embedded.config()
    assert stat.S_IMODE(config.notify.ping.file.stat().st_mode) == 0o600
    assert "private-token" not in embedded.path.read_text() + str(machine.entries())
    assert not any("notify" in warning for warning in config.warnings)

    call(embedded, *INSTALL)  # keeps the setting, and its verification does not ping
    call(embedded, "--log-level", "debug", "run", "--once")
    requests = [(message.method, message.target) for message in switch.messages]
    assert requests == [("GET", "/private-token?status=up&msg=OK&ping=")] * 2
    assert "rotator notify add" in call(embedded, "notify", "test", code=2)

    switch.status = 404
    output = call(embedded, *INSTALL, "--ping", switch.url())
    assert "returned HTTP 404" in output
    assert "Sent a first ping" not in output
    assert embedded.config().notify.ping.file.read_text() == f"{switch.url()}\n"


def test_a_failed_installation_saves_and_pings_nothing(embedded, machine, switch) -> None:
    config = embedded.path.read_text()
    for url in ("private-token", switch.url("ftp"), "http://[private-token", f"{switch.url()} x"):
        call(embedded, *INSTALL, "--ping", url, code=2)
    call(embedded, *INSTALL, "--ping", switch.url(), code=1, STAND_MANAGEMENT_KEY="mistyped")
    assert (embedded.path.read_text(), switch.messages) == (config, [])
    assert not [file for file in machine.home.rglob("*") if file.is_file()]


def test_a_failed_ping_is_only_a_warning(embedded, switch) -> None:
    embedded.write(more=PING)
    switch.status = 500
    assert "returned HTTP 500" in call(embedded, "run", "--once", PING=switch.url())
    assert embedded.issued()
    assert "notify.ping: env PING: is not set" in call(embedded, "run", "--once")


def test_check_finds_an_invalid_url(embedded) -> None:
    embedded.write(more=PING)
    result = embedded.call("check", PING="localhost/private-token")
    assert result.exit_code != 0
    assert "the ping URL must have the form" in result.output


def test_a_run_that_cannot_start_does_not_ping(embedded, switch) -> None:
    embedded.write(more=PING, audit=str(embedded.path / "not-writable"))
    assert embedded.call("run", "--once", PING=switch.url()).exit_code != 0
    assert switch.messages == []


class ScriptedSwitch(Receiver):
    def __init__(self, reply) -> None:
        super().__init__()
        self.reply = reply

    def serve(self, connection) -> None:
        with connection:
            read_message(connection)
            self.reply(self, connection)


def test_a_response_that_trickles_in_does_not_extend_the_timeout(monkeypatch) -> None:
    monkeypatch.setattr(notify, "_PING_TIMEOUT_SECONDS", 0.3)
    with ScriptedSwitch(drip(b"HTTP/1.1 200 OK\r\nName: ", b"x")) as server:
        # After a stall, the timeout of one read can expire first. Its message differs.
        assert " within 0" in notify.send_ping(lambda: Secret(server.url()))
    for thread in threading.enumerate():
        if thread.name == "ping request":
            thread.join(10)


def test_a_malformed_response_does_not_put_the_url_into_the_log(caplog) -> None:
    with ScriptedSwitch(raw(b"HTTP/1.1 200 OK\r\nnot a header\r\n\r\n")) as server:
        assert notify.send_ping(lambda: Secret(server.url())) == ""
    assert not [r for r in caplog.records if r.name == "urllib3.connection"]


def test_the_daemon_pings_at_intervals_and_only_while_it_works() -> None:
    state = mock.Mock()
    jobs = mock.Mock()
    PingJob(state, jobs, str)
    _, run, is_due = jobs.bind.call_args.args

    def pings(intervals: float, *, can_work=True, unhealthy=None) -> bool:
        state.clock.monotonic.return_value = intervals * PING_INTERVAL_SECONDS
        state.unhealthy_reason.return_value = unhealthy
        with mock.patch("rotator.daemon.ping.assess_daemon_health", return_value=Health(can_work)):
            if was_due := is_due():
                run()
        return was_due

    assert pings(0)
    assert not pings(0.9)
    assert not pings(1, can_work=False)
    assert not pings(1, unhealthy="a worker is hung")
    assert pings(1)


@pytest.mark.slow
def test_the_daemon_pings(embedded, switch) -> None:
    embedded.write(more=PING)
    embedded.start("run", PING=switch.url())
    eventually(lambda: switch.messages, "a ping")
