"""Runs client programs during rotations, and counts each request without the right answer."""

import subprocess
from contextlib import ExitStack, contextmanager

from tests.clients.recipes import LIBRARIES
from tests.support.json_lines import parse_complete_lines
from tests.support.servers.lifetime import stop_process
from tests.support.stand import eventually

ANSWER = "This is the sandbox."
TARGET = "billing-api"

POLICY = """\
every = "30d"
grace = "15s"
drain = { quiet_for = "2s", deadline = "20s", then = "disable" }
quarantine = "1s"
"""
"""With `then = "disable"`, a client that keeps its old key loses requests instead of blocking."""

SETTINGS = {"policy": POLICY, "daemon": 'watch = "2s"'}


def isolated_environment(stand):
    """Return variables that turn telemetry off, and send any other HTTPS request to the sandbox."""
    return {
        "HOME": str(stand.folder),
        "DO_NOT_TRACK": "1",
        "LANGSMITH_TRACING": "false",
        "OTEL_SDK_DISABLED": "true",
        "PM2_DISABLE_VERSION_CHECK": "1",
        "PM2_DISCRETE_MODE": "1",  # skips the version check of the first start
        "HTTPS_PROXY": stand.sandbox.openrouter_url.removesuffix("/api/v1"),
        "NODE_USE_ENV_PROXY": "1",
    }


class Client:
    """A running program that prints one line for each request."""

    def __init__(self, stand, program):
        self.name = program.name
        self._output = stand.folder / f"{program.name}.out"
        self._errors = stand.folder / f"{program.name}.err"
        with self._output.open("w") as output, self._errors.open("w") as errors:
            self.process = subprocess.Popen(
                [*program.interpreter, program.source],
                cwd=LIBRARIES,
                env=isolated_environment(stand),
                stdout=output,
                stderr=errors,
            )

    def answers(self):
        assert self.process.poll() is None, f"{self.name} exited: {self._errors.read_text()}"
        return [line["answer"] for line in parse_complete_lines(self._output.read_bytes())]


@contextmanager
def running(stand, programs):
    """Start the daemon and the programs, and yield the clients once each of them works."""
    with ExitStack() as stack:
        stack.callback(stop_process, stand.start("run"), 30)
        clients = []
        for program in programs:
            clients.append(Client(stand, program))
            stack.callback(stop_process, clients[-1].process, 10)
        assert_no_failure(clients)
        yield clients


def next_answers(clients, count=8):
    """Wait for `count` more answers of each client, which covers all of its calls."""
    starts = {client: len(client.answers()) for client in clients}
    eventually(
        lambda: all(len(client.answers()) >= start + count for client, start in starts.items()),
        "each client sends more requests",
        seconds=300,
    )
    return [answer for client, start in starts.items() for answer in client.answers()[start:]]


def assert_no_failure(clients):
    next_answers(clients)
    failures = {
        (client.name, answer)
        for client in clients
        for answer in client.answers()
        if answer != ANSWER
    }
    assert not failures, f"requests failed: {failures}"


def print_counts(title, clients):
    for client in clients:
        answers = client.answers()
        print(
            f"{title}: {client.name} lost {len(answers) - answers.count(ANSWER)} of {len(answers)}"
        )


def rotate(stand, *options):
    """Rotate the target, and return the old key's hash."""
    (target,) = stand.document("status")["targets"]
    result = stand.run("rotate", TARGET, *options)
    assert result.returncode == 0, result.stdout + result.stderr
    return target["served"]["hash"]


def check_routine_rotations(stand, clients):
    """Take keys through to their deletion, until each client has sent 200 requests without a loss."""
    required = {client: len(client.answers()) + 200 for client in clients}
    while any(len(client.answers()) < count for client, count in required.items()):
        old_key = rotate(stand)
        eventually(lambda key=old_key: stand.issued()[key]["deleted"], "the old key is deleted")
        assert_no_failure(clients)
    print_counts("routine rotations", clients)


def check_recovery_from_leak(stand, clients):
    """Require recovery only, because requests can fail until the client's file has the new key."""
    leaked_key = rotate(stand, "--compromised", "--yes")
    assert stand.issued()[leaked_key]["disabled"]
    eventually(lambda: set(next_answers(clients)) == {ANSWER}, "every client recovers", 60)
    print_counts("including a leak", clients)
