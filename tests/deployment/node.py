"""A test node: a private machine, made of namespaces, for Docker, Podman and Kubernetes.

The node has its own processes, network, `/run` and `/var/lib`, and shares the machine's other
files, such as the checkout and the tests' temporary directories. It ends with the process that
started it, even if that process is killed. `node.sh` sets it up.
"""

import os
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tests.deployment.commands import run_program
from tests.deployment.downloads import UNPACKED_PACKAGES
from tests.support.paths import EXECUTABLE, ROOT
from tests.support.programs import cache_directory, find_program
from tests.support.servers.lifetime import Server
from tests.support.stand import eventually

ADDRESS = "10.77.0.1"
"""Where containers and pods reach the node. The address exists only in the node's network."""

CA_CERT = "/run/pki/ca.crt"
CERT = "/run/pki/node.crt"
KEY = "/run/pki/node.key"

WAIT_SECONDS = 300
"""The deadline for every condition. Most take seconds on an idle machine."""

ENVIRONMENT = {
    "HOME": "/run/home",
    "PATH": "/run/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "LANG": "C.UTF-8",
    "SSL_CERT_FILE": CA_CERT,
    "KUBECONFIG": "/run/kubeconfig",
}

# One certificate serves every server, and makes a client the cluster's administrator.
_CREATE_CERTIFICATES = f"""
create="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
$create -subj /CN=test-ca -addext keyUsage=critical,keyCertSign -keyout /run/pki/ca.key -out {CA_CERT}
$create -subj /O=system:masters/CN=node -CA {CA_CERT} -CAkey /run/pki/ca.key \
  -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{ADDRESS},DNS:registry.example.com \
  -keyout {KEY} -out {CERT}
"""


class NodeRefusedError(Exception):
    """The machine does not allow something that a node needs."""


@dataclass(frozen=True, slots=True)
class NodeProcess:
    """A server on a node, and the file with its output. As a context manager, it kills the server."""

    process: subprocess.Popen[bytes]
    log: Path

    def wait_until(self, is_ready: Callable[[], object], what: str) -> None:
        """Wait for a condition. Fail with the end of the log if the server exits or is too late."""

        def check() -> object:
            assert self.process.poll() is None, f"the server exited while waiting for: {what}"
            return is_ready()

        try:
            eventually(check, what, WAIT_SECONDS)
        except AssertionError as error:
            error.add_note(f"{self.log}:\n{self.log.read_text(errors='replace')[-4000:]}")
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        eventually(self._kill, "the server has ended", WAIT_SECONDS)

    def _kill(self) -> bool:
        """Kill the server's process group, and return whether the server has ended.

        The process is nsenter, which must survive to reap the server. A zombie would keep the node
        from ending.
        """
        pid = self.process.pid
        if self.process.poll() is not None:
            return True
        for server in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            with suppress(ProcessLookupError):
                os.killpg(int(server), signal.SIGKILL)
        return False


class Node(Server):
    """A running node. Use it as a context manager.

    Args:
        logs: the directory for the output of the node's servers.
    """

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._keeper: subprocess.Popen[str] | None = None
        self._servers: list[NodeProcess] = []
        self.pid = ""
        self.cgroup = ""

    def start(self) -> None:
        """Create the namespaces, the certificates and the links to `rotator` and `vault`.

        Raises:
            NodeRefusedError: the message names the step that failed.
        """
        log = self._logs / "node.log"
        shared = (tempfile.gettempdir(), cache_directory(), ROOT)
        with log.open("w") as errors:
            # In a session of its own, the script survives a signal to the tests' process group.
            # It then sees the end of its input, and cleans up.
            self._keeper = subprocess.Popen(
                [Path(__file__).with_name("node.sh"), UNPACKED_PACKAGES.find(), ADDRESS, *shared],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
                env=ENVIRONMENT,
                start_new_session=True,
            )
        if not (line := self._keeper.stdout.readline()):
            raise NodeRefusedError(
                f"cannot start a test node:\n{log.read_text()}"
                "Run the deployment tests as root on a machine or in a privileged container that "
                "allows namespaces, cgroup2, overlayfs and bridges."
            )
        self.pid, self.cgroup = line.rstrip("\n").split(" ", 1)
        self.run("mkdir", "/run/bin", "/run/home", "/run/pki")
        self.run("sh", "-ec", _CREATE_CERTIFICATES)
        self.add_programs(EXECUTABLE, find_program("vault"))

    def close(self) -> None:
        """End the node, and wait until nothing is left of it."""
        if self._keeper is not None:
            self._keeper.communicate()
        for server in self._servers:
            server.process.wait()

    def prefix(self, cwd: Path | str = "/") -> list[str]:
        """Return the words that make a command line run on the node."""
        # A process must join the cgroup first, or it would be outside the node's cgroup tree.
        join = ("sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', self.cgroup)
        return [*join, "nsenter", "--target", self.pid, "--all", "env", f"--chdir={cwd}"]

    def run(
        self,
        *arguments: str | Path,
        check: bool = True,
        stdin: str = "",
        cwd: Path | str = "/",
    ) -> subprocess.CompletedProcess[str]:
        """Run a command on the node. With `check`, a failure raises with the command's output."""
        command = [*self.prefix(cwd), *arguments]
        return run_program(command, check=check, stdin=stdin, environment=ENVIRONMENT)

    def succeeds(self, *arguments: str) -> bool:
        return self.run(*arguments, check=False).returncode == 0

    def write(self, path: str, text: str) -> None:
        self.run("install", "-D", "--mode=600", "/dev/stdin", path, stdin=text)

    def add_programs(self, *programs: Path) -> None:
        """Put programs on the node's `PATH`."""
        self.run("ln", "--symbolic", "--force", *programs, "/run/bin")

    def spawn(self, name: str, *arguments: str) -> NodeProcess:
        """Start a server, which runs until it is killed or the node ends."""
        log = self._logs / f"{len(self._servers):03}-{name}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                [*self.prefix(), "setsid", name, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=ENVIRONMENT,
                start_new_session=True,
            )
        self._servers.append(NodeProcess(process, log))
        return self._servers[-1]

    def is_listening(self, port: int) -> bool:
        return bool(self.run("ss", "--no-header", "-ltn", f"sport = {port}").stdout)

    @contextmanager
    def network(self) -> Iterator[None]:
        """Move this thread into the node's network. Threads that it starts there stay there."""
        with (
            Path("/proc/thread-self/ns/net").open("rb") as outside,
            Path(f"/proc/{self.pid}/ns/net").open("rb") as inside,
        ):
            _enter_namespace(inside.fileno())
            try:
                yield
            finally:
                _enter_namespace(outside.fileno())


def _enter_namespace(descriptor: int) -> None:
    try:
        os.setns(descriptor)
    except OSError as error:
        raise NodeRefusedError(f"this machine refuses setns: {error.strerror}") from error
