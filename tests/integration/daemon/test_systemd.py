"""Notifications to systemd (sd_notify), over a real datagram socket."""

import os
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from rotator.adapters.clock import SystemClock
from rotator.daemon.systemd import SystemdNotifier
from tests.support.stand import CALM, Stand, eventually

STARTUP_SECONDS = 90.0
"""The seconds that a process may need on a busy machine to start and send its first message."""


class Manager:
    """A stand-in for systemd: the notification socket and the messages that it received."""

    def __init__(self, address: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(address)
        self._socket.setblocking(False)
        self._lines: list[str] = []

    def lines(self) -> list[str]:
        while True:
            try:
                self._lines += self._socket.recv(65536).decode().splitlines()
            except BlockingIOError:
                return self._lines

    def close(self) -> None:
        self._socket.close()


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[Manager]:
    instance = Manager(str(tmp_path / "notify"))
    yield instance
    instance.close()


@pytest.mark.parametrize("abstract", [False, True])
def test_notifications_reach_a_path_socket_and_an_abstract_socket(
    tmp_path: Path, abstract: bool
) -> None:
    name = f"rotator-test-{os.getpid()}" if abstract else str(tmp_path / "socket")
    manager = Manager("\0" + name if abstract else name)
    environment = {"NOTIFY_SOCKET": "@" + name if abstract else name, "WATCHDOG_USEC": "3000000"}
    systemd = SystemdNotifier(environment, SystemClock())
    systemd.notify_ready()
    systemd.set_status("two\nlines")
    systemd.set_status("two lines")
    systemd.notify_reloading()
    systemd.ping_watchdog()
    systemd.notify_stopping()
    lines = manager.lines()
    assert lines[:3] == ["READY=1", "STATUS=two lines", "RELOADING=1"]
    assert lines[3].startswith("MONOTONIC_USEC=")
    assert lines[4:] == ["WATCHDOG=1", "STOPPING=1"]
    assert systemd.watchdog_seconds == 3.0
    manager.close()


def test_a_long_or_unencodable_status_is_truncated_and_escaped(
    manager: Manager, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    systemd = SystemdNotifier({"NOTIFY_SOCKET": str(tmp_path / "notify")}, SystemClock())
    systemd.set_status("waiting for \udc80 " + "x" * 1_000_000)
    systemd.notify_ready()
    status_line, ready = manager.lines()
    assert status_line.startswith("STATUS=waiting for \\udc80 xxx")
    assert len(status_line) < 2000
    assert ready == "READY=1"
    assert caplog.text == ""


def test_without_a_service_manager_nothing_is_sent_and_nothing_fails(
    caplog: pytest.LogCaptureFixture,
) -> None:
    for environment in ({}, {"NOTIFY_SOCKET": ""}, {"NOTIFY_SOCKET": "vsock:2:1234"}):
        systemd = SystemdNotifier({**environment, "WATCHDOG_USEC": "1000"}, SystemClock())
        systemd.notify_ready()
        assert systemd.watchdog_seconds is None
    assert caplog.text == ""


def test_a_service_manager_that_does_not_listen_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    systemd = SystemdNotifier({"NOTIFY_SOCKET": str(tmp_path / "nobody")}, SystemClock())
    systemd.notify_ready()
    systemd.ping_watchdog()
    assert caplog.text.count("failed to notify systemd") == 1


def test_a_notification_that_failed_is_sent_again(tmp_path: Path) -> None:
    systemd = SystemdNotifier({"NOTIFY_SOCKET": str(tmp_path / "late")}, SystemClock())
    assert not systemd.notify_ready()
    systemd.set_status("one target")
    manager = Manager(str(tmp_path / "late"))
    assert systemd.notify_ready()
    systemd.set_status("one target")
    systemd.set_status("one target")
    assert manager.lines() == ["READY=1", "STATUS=one target"]
    manager.close()


def test_readiness_reaches_a_service_manager_that_starts_listening_late(
    stand: Stand, tmp_path: Path
) -> None:
    process = stand.start("run", NOTIFY_SOCKET=str(tmp_path / "late"))
    eventually(stand.issued, "it runs, and nobody was told", STARTUP_SECONDS)
    manager = Manager(str(tmp_path / "late"))
    eventually(lambda: "READY=1" in manager.lines(), "it is ready", STARTUP_SECONDS)
    process.terminate()
    assert process.wait(60) == 0
    manager.close()


@pytest.mark.parametrize(
    ("variables", "seconds"),
    [
        ({"WATCHDOG_USEC": "5000000"}, 5.0),
        ({"WATCHDOG_USEC": "5000000", "WATCHDOG_PID": "1"}, None),
        ({"WATCHDOG_USEC": "5000000", "WATCHDOG_PID": str(os.getpid())}, 5.0),
        ({"WATCHDOG_USEC": "0"}, None),
        ({"WATCHDOG_USEC": "soon"}, None),
        ({}, None),
    ],
)
def test_the_watchdog_counts_only_where_it_is_meant_for_this_process(
    variables: dict[str, str], seconds: float | None
) -> None:
    systemd = SystemdNotifier({"NOTIFY_SOCKET": "/nowhere", **variables}, SystemClock())
    assert systemd.watchdog_seconds == seconds


def test_the_daemon_notifies_readiness_reload_and_stop_while_vault_is_unavailable(
    stand: Stand, manager: Manager
) -> None:
    stand.sandbox.vault.sealed = True
    process = stand.start(
        "run", NOTIFY_SOCKET=str(stand.folder / "notify"), WATCHDOG_USEC="2000000"
    )
    eventually(lambda: "READY=1" in manager.lines(), "it is ready", STARTUP_SECONDS)
    eventually(lambda: "STATUS=waiting for Vault" in manager.lines(), "it says what it waits for")
    eventually(lambda: "WATCHDOG=1" in manager.lines(), "it is alive")
    stand.sandbox.vault.sealed = False
    eventually(lambda: "STATUS=one target" in manager.lines(), "it goes on")
    stand.write(["billing-api", "b"], policy=CALM)
    process.send_signal(signal.SIGHUP)
    eventually(lambda: manager.lines().count("READY=1") == 2, "the reload is over")
    lines = manager.lines()
    assert lines.index("RELOADING=1") < len(lines) - lines[::-1].index("READY=1") - 1
    process.terminate()
    assert process.wait(60) == 0
    assert "STOPPING=1" in manager.lines()
