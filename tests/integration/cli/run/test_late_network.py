"""`run --once` waits for its first response, because a new pod's network can be seconds late."""

import signal
from math import inf

import pytest

from rotator.adapters.clock import SystemClock
from tests.integration.cli.vault.harness import POLICY, prepared
from tests.support.clock import skip_sleeps
from tests.support.network.obstacles import closed_port
from tests.support.network.proxy import Proxy, Response


class LateNetwork:
    """Drops the connections to the service that a run calls first, until it has slept enough."""

    def __init__(self, stand, proxy):
        self.stand = stand
        self.proxy = proxy
        self.ready_after = 0.0
        self.response = None
        proxy.meddle = lambda _, forward: (
            self.response if self.waited < self.ready_after else forward()
        )

    @property
    def waited(self):
        return self.stand.times.shift.total_seconds()


@pytest.fixture(params=["vault", "embedded"])
def network(request, monkeypatch, receiver):
    if request.param == "vault":
        stand = request.getfixturevalue("stand")
        server = request.getfixturevalue("real_vault")
        prepared(stand, server, POLICY)
        address = server.address
    else:
        stand = request.getfixturevalue("embedded")
        address = stand.sandbox.openrouter_url
    skip_sleeps(stand.times, monkeypatch.setattr)
    # Only sleeps take time, so that a stall of the machine does not use up the ten seconds.
    monkeypatch.setattr(SystemClock, "monotonic", lambda _: stand.times.shift.total_seconds())
    stand.environment["NOTIFY_URL"] = receiver.url
    with Proxy(address) as proxy:
        text = stand.path.read_text().replace(address, proxy.url)
        stand.path.write_text(text + '[notify]\nto = [{ env = "NOTIFY_URL" }]\n')
        yield LateNetwork(stand, proxy)


@pytest.mark.parametrize("seconds", [0, 9])
def test_a_run_waits_for_a_late_network_and_notifies_nobody(network, receiver, seconds):
    network.ready_after = seconds
    result = network.stand.call("run", "--once")
    assert result.exit_code == 0, result.output
    assert len(network.stand.issued()) == 1
    assert receiver.messages == []
    assert seconds <= network.waited < seconds + 3


def test_a_run_gives_up_after_ten_seconds(network):
    network.ready_after = inf
    result = network.stand.call("run", "--once")
    assert result.exit_code == 1
    assert "nothing was changed" in result.stderr
    assert 10 <= network.waited < 20  # Calls to OpenRouter add their own quick retries.


@pytest.mark.parametrize("status", [200, 403, 503])
def test_any_http_status_ends_the_wait(network, status):
    network.ready_after = inf
    network.response = Response(status, {}, b"{}")
    assert network.stand.call("run", "--once").exit_code != 0
    assert network.waited < 9


@pytest.mark.parametrize("network", ["vault"], indirect=True)
def test_a_run_does_not_wait_for_openrouter_once_vault_has_responded(network):
    stand = network.stand
    address = stand.sandbox.openrouter_url
    stand.path.write_text(
        stand.path.read_text().replace(address, f"http://127.0.0.1:{closed_port()}")
    )
    assert stand.call("run", "--once").exit_code == 1
    assert network.waited < 9


def test_a_stop_signal_ends_the_wait_without_a_notification(network, receiver, monkeypatch):
    network.ready_after = inf
    sleep = SystemClock.sleep

    def sleep_and_stop(clock, seconds):
        sleep(clock, seconds)
        if network.waited >= 2:
            monkeypatch.setattr(SystemClock, "sleep", sleep)
            signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(SystemClock, "sleep", sleep_and_stop)
    result = network.stand.call("run", "--once")
    assert result.exit_code == 1
    assert "interrupted before" in result.stderr
    assert network.waited < 6
    assert receiver.messages == []


@pytest.mark.parametrize("command", ["status", "plan"])
def test_a_command_that_only_reads_does_not_wait(network, command):
    network.ready_after = inf
    network.stand.call(command)
    assert network.waited < 9
