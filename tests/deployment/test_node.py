"""A test node is cut off from the machine, and leaves nothing behind."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.deployment.commands import run_program
from tests.deployment.node import Node
from tests.support.paths import ROOT
from tests.support.stand import eventually

TEST_RUN = """\
import pathlib, signal, sys
from tests.deployment.node import Node

signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits SIG_IGN
with Node(pathlib.Path(sys.argv[1])) as node:
    node.run("mkdir", "/sys/fs/cgroup/container")
    node.run("setsid", "--fork", "sh", "-c", "exec catatonit -P >/dev/null 2>&1")
    print(node.pid, node.cgroup, flush=True)
    sys.stdin.read()
"""


def test_the_node_has_no_route_to_the_outside_and_cannot_change_kernel_settings(node: Node) -> None:
    assert "unreachable" in node.run("ip", "route", "get", "192.0.2.1", check=False).stderr
    writable = node.run("find", "/proc/sys", "-path", "/proc/sys/net", "-prune", "-o", "-writable")
    for path in set(writable.stdout.split()) - {"/proc/sys/net"}:
        assert node.run("stat", "--file-system", "--format=%T", path).stdout == "tmpfs\n", path


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_the_node_ends_with_an_interrupted_or_killed_test_run(tmp_path: Path, number: int) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", TEST_RUN, tmp_path],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
        start_new_session=True,
    ) as run:
        pid, cgroup = run.stdout.readline().split()
        assert len(Path(cgroup, "cgroup.procs").read_text().split()) > 3
        os.killpg(run.pid, number)
        # Python handles a signal that arrives just before a read only when that read returns.
        run.stdin.close()
        assert run.wait() == -number
    # The kernel removes a cgroup only when it has no processes, which hold the namespaces.
    eventually(lambda: not Path(cgroup).parent.exists(), "the cgroup is removed")
    eventually(lambda: not Path("/proc", pid).exists(), "the node's first process has ended")


@pytest.mark.full
@pytest.mark.parametrize(
    ("capability", "step"), [("sys_admin", "unshare"), ("net_admin", "ip link set lo up")]
)
def test_a_refusal_of_the_machine_is_named(tmp_path: Path, capability: str, step: str) -> None:
    without = ("setpriv", f"--bounding-set=-{capability}", f"--inh-caps=-{capability}")
    result = run_program([*without, sys.executable, "-c", TEST_RUN, tmp_path], check=False)
    assert "NodeRefusedError: cannot start a test node" in result.stderr
    assert step in result.stderr
    assert "Operation not permitted" in result.stderr
