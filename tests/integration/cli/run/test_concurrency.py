"""Commands that run with no daemon, one daemon, two daemons, or a hung daemon."""

import re
import signal
from collections.abc import Iterator

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.forkserver import Process
from tests.support.processes.pause import pause
from tests.support.stand import CALM, Stand, eventually

pytestmark = pytest.mark.slow

NAMES = ("billing-api", "search")

SCENARIO: tuple[tuple[tuple[str, ...], int, str], ...] = (
    (
        ("hold", "billing-api", "--why", "lunch"),
        0,
        "billing-api is on hold: lunch (`rotator --config FILE release billing-api` ends it)",
    ),
    (("rotate", "billing-api"), 0, "billing-api: OLD -> NEW (version N)"),
    (("release", "billing-api"), 0, "billing-api is released"),
    (("rollback", "billing-api"), 0, "billing-api: OLD -> NEW (version N)"),
    (("retire", "billing-api"), 0, "billing-api: OLD is disabled"),
    (("retire", "billing-api"), 0, "billing-api has no old key that still works"),
    (("adopt", "billing-api"), 0, "billing-api: OLD was created by rotator (version N)"),
    (("rollback", "search"), 1, ""),
    (("rotate", "--all"), 0, "billing-api: OLD -> NEW (version N)\nsearch: OLD -> NEW (version N)"),
)
"""The arguments of each command, with its expected exit code and output."""


def normalize(text: str) -> str:
    """Replace the paths, hashes and versions that differ between runs, and sort the lines."""
    text = re.sub(r"--config \S+", "--config FILE", text)
    text = re.sub(r"[0-9a-f]{12} -> [0-9a-f]{12}", "OLD -> NEW", text)
    text = re.sub(r"[0-9a-f]{12}", "OLD", text)
    lines = re.sub(r"version \d+", "version N", text).strip().splitlines()
    return "\n".join(sorted(lines))


def daemon(stand: Stand) -> Process:
    """Start a daemon, and wait until its first resync has finished."""
    process = stand.start("run")
    assert process.stderr is not None
    for line in process.stderr:
        if '"listed":' in line:
            return process
    raise AssertionError("the daemon ended")


@pytest.fixture(params=["alone", "beside one", "beside two", "beside one that hangs"])
def stand_with_daemons(request: pytest.FixtureRequest, stand: Stand) -> Iterator[Stand]:
    """Two targets that each serve a key, and the daemons that the parameter specifies."""
    stand.write(NAMES, policy=CALM, timeout="10s", claim_timeout="40s")
    stand.call("run", "--once")
    count = {"alone": 0, "beside two": 2}.get(request.param, 1)
    daemons = [daemon(stand) for _ in range(count)]
    if request.param == "beside one that hangs":
        pause(daemons[0], stand.audit)
    yield stand
    for process in daemons:
        process.send_signal(signal.SIGCONT)
        process.terminate()
        process.communicate()


@pytest.mark.full
def test_commands_behave_the_same_with_any_number_of_daemons_running(
    stand_with_daemons: Stand,
) -> None:
    outputs = []
    for words, _, _ in SCENARIO:
        result = stand_with_daemons.run(*words)
        outputs.append((words, result.returncode, normalize(result.stdout)))
    assert outputs == list(SCENARIO)


def test_a_leaked_key_is_disabled_although_a_hung_daemon_holds_the_claim(
    stand: Stand,
) -> None:
    stand.write(policy=CALM, timeout="60s", claim_timeout="10m")
    stand.call("run", "--once")
    leaked = stand.served()
    create = stand.sandbox.faults.add(
        Fault(kind=FaultKind.LATENCY, api="openrouter", method="POST", seconds=600.0)
    )
    hung = daemon(stand)
    hung.send_signal(signal.SIGUSR1)
    eventually(lambda: stand.sandbox.faults.hits(create), "the daemon is creating a key")
    pause(hung, stand.audit)
    result = stand.run("rotate", "billing-api", "--compromised")
    assert result.returncode == 0, result.stderr
    assert stand.issued()[leaked]["disabled"]
    assert f"1 old key disabled: {leaked[:12]}" in result.stdout
    hung.kill()


def test_a_leaked_key_does_not_wait_for_the_hundred_first_keys_of_a_busy_daemon(
    stand: Stand,
) -> None:
    stand.write(policy=CALM)
    stand.call("run", "--once")
    leaked = stand.served()
    names = [f"customer-{number}" for number in range(100)]
    stand.write(["billing-api", *names], policy=CALM)
    slow = stand.path.read_text().replace("writes_per_minute = 6000", "writes_per_minute = 60")
    stand.path.write_text(slow)
    busy = stand.start("run")
    eventually(lambda: len(stand.issued()) > 1, "the daemon has begun")
    result = stand.run("rotate", "billing-api", "--compromised")
    assert result.returncode == 0, result.stderr
    assert stand.issued()[leaked]["disabled"]
    assert len(stand.issued()) < len(names) / 2, "it waited for the daemon"
    busy.kill()
