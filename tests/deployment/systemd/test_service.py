"""The service in a booted systemd: start, reload, signals, crashes, stops, credentials, logs."""

import re
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import httpx

from rotator.sandbox.faults import Fault, FaultKind
from tests.deployment.systemd.conftest import SystemdHost
from tests.support.servers.vault_server import free_port
from tests.support.stand import CALM, DUE, eventually

WATCHDOG_DROP_IN = "[Service]\nWatchdogSec=3s\nRestartSec=100ms\n"

HANGING_DAEMON = """\
import threading
from rotator.cli import main
from rotator.daemon.loop import Daemon

beat = Daemon._heartbeat
def wedge(self):
    beat(self)
    if self.state.resynced_at is not None and not __import__("os").path.exists("/run/not-wedged"):
        threading.Event().wait()
Daemon._heartbeat = wedge
import sys
sys.argv = ["rotator", "--config", "/etc/rotator/config.toml", "run"]
main()
"""


@contextmanager
def forwarded(port: int, to: str) -> Iterator[None]:
    """Forward a local port to a URL's host and port, to simulate a Vault that has started there."""
    host, _, upstream_port = to.removeprefix("http://").partition(":")
    listener = socket.create_server(("127.0.0.1", port))

    ends: list[socket.socket] = []
    threads: list[threading.Thread] = []

    def pump(here: socket.socket, there: socket.socket) -> None:
        with suppress(OSError):
            while data := here.recv(65536):
                there.sendall(data)
            there.shutdown(socket.SHUT_WR)

    def begin(work: Callable[..., None], *arguments: socket.socket) -> None:
        thread = threading.Thread(target=work, args=arguments)
        thread.start()
        threads.append(thread)

    def serve() -> None:
        with suppress(OSError):
            while True:
                here, _ = listener.accept()
                there = socket.create_connection((host, int(upstream_port)))
                ends.extend((here, there))
                begin(pump, here, there)
                begin(pump, there, here)

    begin(serve)
    try:
        yield
    finally:
        for sock in (listener, *ends):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        for thread in threads:
            thread.join(30)
        for sock in (listener, *ends):
            sock.close()


def restarts(host: SystemdHost) -> int:
    return int(host.machine.property("NRestarts"))


def test_the_service_starts_while_vault_is_unavailable_and_continues_when_it_returns(
    host: SystemdHost,
) -> None:
    port = free_port()
    (name,) = host.names()
    host.configure([name], vault=f"http://127.0.0.1:{port}")
    host.machine.systemctl("start", "rotator.service")
    assert host.machine.property("ActiveState") == "active"
    eventually(lambda: host.status_line() == "waiting for Vault", "it says what it waits for")
    with forwarded(port, host.vault.address):
        host.wait_for_key(name)
        eventually(lambda: host.status_line() == "one target", "it says how it does", 60)


def test_a_reload_applies_a_valid_file_and_keeps_the_old_configuration_otherwise(
    host: SystemdHost,
) -> None:
    names = host.names(2)
    host.start(names[:1])
    host.configure(names)
    host.machine.systemctl("reload", "rotator.service")
    host.wait_for_key(names[1])
    pid = host.main_pid()
    good = host.configure(names)
    host.machine.write("/etc/rotator/config.toml", good + "[[target]]\n")
    host.machine.systemctl("reload", "rotator.service")
    eventually(
        lambda: "the last configuration reload failed" in host.status_line(), "the status says so"
    )
    eventually(
        lambda: "keeping the previous configuration" in host.machine.journal(), "it is logged"
    )
    host.machine.write("/etc/rotator/config.toml", good.replace("rotator/prod", "rotator/other"))
    host.machine.systemctl("reload", "rotator.service")
    eventually(
        lambda: "a change of vault.state needs a restart" in host.machine.journal(), "it says why"
    )
    host.machine.write("/etc/rotator/config.toml", good)
    host.machine.systemctl("reload", "rotator.service")
    eventually(lambda: host.status_line() == "2 targets", "all is well again")
    assert host.main_pid() == pid
    assert host.machine.property("ActiveState") == "active"


def test_usr1_rotates_every_target_once(host: SystemdHost) -> None:
    names = host.names(3)
    host.start(names)
    before = {name: host.wait_for_key(name) for name in names}
    host.machine.systemctl("kill", "--kill-whom=main", "-s", "USR1", "rotator.service")
    for name in names:
        host.wait_for_key(name, other_than=before[name])
    assert [len(host.issued(name)) for name in names] == [2, 2, 2]


def test_the_rotate_unit_rotates_one_target_while_the_daemon_runs(host: SystemdHost) -> None:
    names = host.names(2)
    host.start(names)
    before = host.wait_for_key(names[0])
    host.machine.systemctl("start", f"rotator-rotate@{names[0]}.service")
    assert host.value(names[0]) != before, "it has returned, so the new key is served"
    assert len(host.issued(names[1])) == 1


def test_the_rotate_unit_rotates_without_a_daemon_and_fails_for_an_unknown_name(
    host: SystemdHost,
) -> None:
    (name,) = host.names()
    host.start([name])
    host.machine.systemctl("stop", "rotator.service")
    before = host.wait_for_key(name)
    host.machine.systemctl("start", f"rotator-rotate@{name}.service")
    assert host.value(name) != before
    result = host.machine.systemctl("start", "rotator-rotate@nobody.service", check=False)
    assert result.returncode != 0
    assert host.machine.property("ExecMainStatus", "rotator-rotate@nobody.service") == "2"


def test_the_one_shot_unit_runs_once_and_its_timer_can_be_started(host: SystemdHost) -> None:
    (name,) = host.names()
    host.configure([name])
    host.machine.systemctl("start", "rotator-once.service")
    assert host.value(name) is not None
    host.machine.systemctl("start", "rotator-once.timer")
    assert host.machine.property("ActiveState", "rotator-once.timer") == "active"
    host.machine.systemctl("stop", "rotator-once.timer")


def test_after_a_kill_the_service_restarts_and_recovers_the_interrupted_rotation(
    host: SystemdHost,
) -> None:
    (name,) = host.names()
    host.start([name], watch="2s")  # The lost key is found by the next key listing.
    host.machine.drop_in("[Service]\nRestartSec=100ms\n")
    before, pid = host.wait_for_key(name), host.main_pid()
    fault = Fault(kind=FaultKind.LATENCY, api="openrouter", method="POST", seconds=60, effect=True)
    hit = host.sandbox.faults.add(fault)
    host.machine.systemctl("kill", "--kill-whom=main", "-s", "USR1", "rotator.service")
    eventually(lambda: host.sandbox.faults.hits(hit), "a create is under way")
    host.machine.run("kill", "-9", str(pid))
    host.sandbox.faults.clear()
    eventually(lambda: host.main_pid() not in (0, pid), "it is restarted", 60)
    assert restarts(host) == 1
    assert host.value(name) == before
    eventually(
        lambda: len([key for key in host.issued(name) if not key["deleted"]]) == 1,
        "the key whose plaintext was lost is removed",
        120,
    )
    assert host.wait_for_key(name) == before


def test_a_frozen_process_is_restarted_by_the_watchdog(host: SystemdHost) -> None:
    (name,) = host.names()
    host.machine.drop_in(WATCHDOG_DROP_IN)
    host.start([name])
    pid = host.main_pid()
    host.machine.run("kill", "-STOP", str(pid))
    eventually(lambda: host.main_pid() not in (0, pid), "it is restarted", 90)
    eventually(lambda: "Watchdog timeout" in host.machine.journal(), "systemd logs the cause")
    assert restarts(host) >= 1


def test_a_hung_main_loop_in_a_running_process_is_restarted_by_the_watchdog(
    host: SystemdHost,
) -> None:
    (name,) = host.names()
    host.machine.write("/opt/wedged.py", HANGING_DAEMON)
    host.machine.run("chmod", "0644", "/opt/wedged.py")
    host.machine.drop_in(
        WATCHDOG_DROP_IN + "ExecStart=\nExecStart=/opt/rotator/bin/python -I /opt/wedged.py\n"
    )
    host.configure([name])
    host.machine.systemctl("start", "rotator.service")
    host.wait_for_key(name)
    eventually(lambda: "Watchdog timeout" in host.machine.journal(), "it was noticed", 90)
    host.machine.write("/run/not-wedged", "")
    eventually(lambda: host.status_line() == "one target", "another one works", 90)
    host.machine.systemctl("stop", "rotator.service")
    host.machine.run("rm", "/run/not-wedged")


def test_a_stop_lets_the_current_rotation_finish(host: SystemdHost) -> None:
    (name,) = host.names()
    host.start([name])
    before = host.wait_for_key(name)
    fault = Fault(kind=FaultKind.LATENCY, api="openrouter", method="POST", seconds=60, effect=True)
    hit = host.sandbox.faults.add(fault)
    host.machine.systemctl("kill", "--kill-whom=main", "-s", "USR1", "rotator.service")
    eventually(lambda: host.sandbox.faults.hits(hit), "a create is under way")
    host.machine.systemctl("stop", "--no-block", "rotator.service")
    eventually(lambda: "finishing the current step" in host.machine.journal(), "it was told")
    host.sandbox.faults.clear()
    eventually(lambda: host.machine.property("ActiveState") == "inactive", "it has stopped", 60)
    assert host.machine.property("Result") == "success"
    assert host.value(name) not in (None, before)
    assert len(host.issued(name)) == 2
    assert host.events()[-1]["event"] == "process.stop"


def test_an_invalid_configuration_fails_the_service_without_a_restart(host: SystemdHost) -> None:
    host.machine.write("/etc/rotator/config.toml", "instance = 5\n")
    result = host.machine.systemctl("start", "rotator.service", check=False)
    assert result.returncode != 0
    eventually(lambda: host.machine.property("ActiveState") == "failed", "it has failed")
    assert host.machine.property("ExecMainStatus") == "2"
    assert restarts(host) == 0


def test_only_the_service_can_read_its_secrets(host: SystemdHost) -> None:
    (name,) = host.names()
    host.start([name])
    pid = host.main_pid()
    key = host.sandbox.management_key
    for path in (f"/proc/{pid}/environ", f"/proc/{pid}/cmdline"):
        assert key not in host.machine.read(path)
    folder = "/run/credentials/rotator.service"
    stored = host.machine.run("sh", "-c", f"ls {folder}; cat {folder}/rotator.management-key")
    assert key in stored.stdout
    other = host.machine.run(
        "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups",
        "cat", f"{folder}/rotator.management-key", check=False,
    )  # fmt: skip
    assert other.returncode != 0
    encrypted = host.machine.run("cat", "/etc/credstore.encrypted/rotator.management-key")
    assert key not in encrypted.stdout
    assert key not in host.machine.journal(lines=1000)


def test_a_new_management_key_is_in_use_after_a_restart(host: SystemdHost) -> None:
    (name,) = host.names()
    host.start([name])
    before = host.wait_for_key(name)
    old = next(key["hash"] for key in host.sandbox.account.all_keys() if key["management"])
    fresh = host.sandbox.account.add_management_key()
    host.machine.run(
        "systemd-creds", "encrypt", "--name=rotator.management-key", "-",
        "/etc/credstore.encrypted/rotator.management-key", stdin=fresh,
    )  # fmt: skip
    host.machine.systemctl("restart", "rotator.service")
    host.sandbox.account.set_deleted(old)
    host.machine.systemctl("start", f"rotator-rotate@{name}.service")
    assert host.wait_for_key(name, other_than=before)
    host.sandbox.management_key = fresh


def test_the_service_has_no_capabilities_and_a_dynamic_user(host: SystemdHost) -> None:
    (name,) = host.names()
    host.start([name])
    status = host.machine.read(f"/proc/{host.main_pid()}/status")

    def field(name: str) -> str:
        match = re.search(rf"^{name}:\s*(.*)$", status, re.MULTILINE)
        assert match
        return match.group(1)

    assert int(field("CapEff"), 16) == 0
    assert int(field("CapBnd"), 16) == 0
    assert field("NoNewPrivs") == "1"
    assert field("Seccomp") == "2"
    uid = int(field("Uid").split()[0])
    assert 61184 <= uid <= 65519, "a dynamic user"

    def mode_and_owner(path: str) -> list[str]:
        return host.machine.run("stat", "-c", "%a %u", path).stdout.split()

    audit_file = "/var/log/rotator/audit.jsonl"
    assert mode_and_owner(f"/proc/{host.main_pid()}/root{audit_file}") == ["600", str(uid)]
    # A newer systemd gives the service an ID-mapped mount, outside of which the owner is `nobody`.
    # Only root can enter the directory above, so no other process of `nobody` reaches the file.
    assert mode_and_owner(audit_file) in (["600", str(uid)], ["600", "65534"])
    assert host.machine.run("realpath", audit_file).stdout.startswith("/var/log/private/")
    assert mode_and_owner("/var/log/private") == ["700", "0"]


def test_process_metrics_are_served_although_most_of_proc_is_hidden(host: SystemdHost) -> None:
    port = free_port()
    config = host.configure(host.names()) + f'[http]\nlisten = "127.0.0.1:{port}"\n'
    host.machine.write("/etc/rotator/config.toml", config)
    host.machine.systemctl("start", "rotator.service")
    hidden = host.machine.run(
        "test", "!", "-e", f"/proc/{host.main_pid()}/root/proc/stat", check=False
    )
    assert hidden.returncode == 0, "ProcSubset=pid is not in effect"
    metrics = httpx.get(f"http://127.0.0.1:{port}/metrics", timeout=60, trust_env=False).text
    values = dict(re.findall(r"^process_(\w+) (\S+)$", metrics, re.MULTILINE))
    for name in ("resident_memory_bytes", "cpu_seconds_total", "open_fds", "max_fds"):
        assert float(values.get(name, 0)) > 0, name


def test_logrotate_renames_the_audit_file_and_the_hash_chain_continues(host: SystemdHost) -> None:
    (name,) = host.names()
    host.start([name], DUE)
    host.machine.run("sh", "-c", "rm -f /var/log/rotator/audit.jsonl-*")
    host.machine.run(
        "logrotate", "--force", "--state", "/run/logrotate-state", "/etc/logrotate.d/rotator"
    )
    eventually(
        lambda: (
            host.machine.run("test", "-s", "/var/log/rotator/audit.jsonl", check=False).returncode
            == 0
        ),
        "the new file has lines",
        60,
    )
    host.machine.systemctl("stop", "rotator.service")
    verified = host.machine.run(
        "sh", "-c",
        "/opt/rotator/bin/rotator audit verify /var/log/rotator/audit.jsonl-* "
        "/var/log/rotator/audit.jsonl",
    )  # fmt: skip
    assert verified.returncode == 0


def test_restarts_do_not_rotate_a_key_that_is_not_due(host: SystemdHost) -> None:
    (name,) = host.names()
    host.start([name], CALM)
    served = host.wait_for_key(name)
    for _ in range(3):
        host.machine.systemctl("restart", "rotator.service")
        eventually(lambda: host.status_line() == "one target", "it works", 60)
    assert host.value(name) == served
    assert len(host.issued(name)) == 1
