"""Runs the demo: rotates keys, kills the daemon once, and checks the outcome."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, redirect_stdout
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from io import StringIO
from pathlib import Path
from typing import Any

from rotator.core.keys.marker import parse_marker
from rotator.sandbox.config import AUDIT_FILE_NAME, write_config
from rotator.sandbox.demo.audit_events import (
    DAEMON_TARGET,
    AuditFollower,
    DemoEvent,
)
from rotator.sandbox.demo.daemon import Daemon
from rotator.sandbox.demo.result import (
    DemoResult,
    check_outcome,
    has_completed_lifecycles,
    is_lost_key_deleted,
    pluralize,
)
from rotator.sandbox.demo.screen import Screen
from rotator.sandbox.demo.story import describe_crash, describe_recovery
from rotator.sandbox.demo.targets import SETTINGS, create_consumers, create_initial_keys
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.server import Sandbox

_TICK_SECONDS = 0.1
_MAX_OVERTIME_SECONDS = 40.0
"""The extra seconds that a slow machine gets until every target has had an old key deleted."""


@dataclass(frozen=True, slots=True)
class Program:
    """The program that the demo drives.

    Attributes:
        call: runs a command in this process, given its arguments.
        daemon_command: starts a `Daemon`, once the configuration's path is appended.
    """

    call: Callable[[list[str]], object]
    daemon_command: Sequence[str]


def run_demo(folder: Path, seconds: int, screen: Screen, program: Program) -> DemoResult:
    """Run the demo, and return its counts and problems.

    The configuration, audit trail and log are written to the empty directory `folder`. The demo
    lasts `seconds`, plus up to 40 more until every target has had an old key deleted. With at least
    15 `seconds`, the daemon is killed and restarted once.
    """
    with ExitStack() as stack:
        return _Demo(stack, folder, seconds, screen, program).run()


class _Demo:
    """One run of the demo: the sandbox, the applications, the daemon and the display."""

    def __init__(
        self, stack: ExitStack, folder: Path, seconds: int, screen: Screen, program: Program
    ) -> None:
        """Start the sandbox and the applications, and catch signals, until `stack` closes."""
        self._seconds = seconds
        self._program = program
        self._sandbox = stack.enter_context(Sandbox())
        create_initial_keys(self._sandbox)
        self._config = write_config(self._sandbox, folder, SETTINGS)
        self._audit = folder / AUDIT_FILE_NAME
        self._trail = AuditFollower(self._audit)
        self._applications = stack.enter_context(create_consumers(self._sandbox))
        self._daemon = Daemon([*program.daemon_command, str(self._config)], folder / "daemon.log")
        stack.callback(self._daemon.kill)
        self._start = time.monotonic()
        self._screen = screen
        self._targets: dict[str, Any] = {}
        self._lost_hash: str | None = None
        self._killed = False
        self._interrupted = False
        for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            previous_handler = signal.signal(signal_number, self._handle_signal)
            stack.callback(signal.signal, signal_number, previous_handler)

    def _handle_signal(self, *_: object) -> None:
        """Ask the demo to end early. A second signal raises `KeyboardInterrupt`."""
        if self._interrupted:
            raise KeyboardInterrupt  # A second Ctrl-C quits immediately.
        self._interrupted = True

    def run(self) -> DemoResult:
        """Rotate keys until the time is up, stop everything, and return the checked outcome."""
        problems = []
        with self._screen:
            self._daemon.start()
            crash = self._crash_scenario()
            ticks = 0
            while not self._is_over():
                time.sleep(_TICK_SECONDS)
                self._show_new_events()
                next(crash, None)
                if ticks % 4 == 0:
                    self._draw()
                ticks += 1
            if (code := self._daemon.exit_code() or self._daemon.stop()) != 0:
                problems.append(f"the daemon did not stop properly (exit code {code})")
            # Show that the applications keep working without the daemon.
            time.sleep(2 * _TICK_SECONDS)
            report = self._applications.stop()
            self._show_new_events()
            self._draw()
        result = check_outcome(self._sandbox, self._audit, self._trail, report, self._lost_hash)
        return replace(result, problems=problems + result.problems, interrupted=self._interrupted)

    def _is_over(self) -> bool:
        """Return whether to stop: on a signal, an unplanned daemon exit, or when time is up.

        The time is extended by up to 40 seconds while no request has failed, and a target has had
        no old key deleted or the lost key still exists.
        """
        if self._interrupted or (self._daemon.exit_code() is not None and not self._killed):
            return True
        elapsed = time.monotonic() - self._start
        finished = (
            has_completed_lifecycles(self._trail, self._lost_hash)
            or self._applications.report().failures
        )
        return elapsed > self._seconds + (0 if finished else _MAX_OVERTIME_SECONDS)

    def _show_new_events(self) -> None:
        """Read new audit records, which updates the counts, and display their events."""
        for event in self._trail.read():
            self._screen.add_event(event)

    def _draw(self) -> None:
        """Run ``rotator status --json`` in this process and redraw the display from its output."""
        output = StringIO()
        with redirect_stdout(output):
            self._program.call(["--config", str(self._config), "status", "--json"])
        if output.getvalue():
            targets = json.loads(output.getvalue())["targets"]
            self._targets = {target["name"]: target for target in targets}
        running = self._daemon.exit_code() is None
        state = "running" if running else "killed" if self._killed else "stopped"
        headline = f"daemon {state:7}  {pluralize(self._trail.rotations.total(), 'rotation')}"
        self._screen.show(headline, self._targets, self._applications.report())

    def _crash_scenario(self) -> Iterator[None]:
        """Kill the daemon at the worst moment, then restart it. Advance this generator every tick.

        The worst moment is after OpenRouter has created a key, but before the daemon has received
        the response. That response is the only place where the key's plaintext ever appears.

        A demo of less than 15 seconds has no crash.
        """
        if self._seconds < 15:
            return
        while time.monotonic() < self._start + 0.35 * self._seconds:
            yield
        delay_response = Fault(
            kind=FaultKind.LATENCY,
            api="openrouter",
            method="POST",
            path="*/keys",
            effect=True,
            seconds=30,
        )
        fault = self._sandbox.faults.add(delay_response)
        suspect = None
        since = 0.0
        while True:
            yield
            candidate = (
                self._find_unacknowledged_key() if self._sandbox.faults.hits(fault) else None
            )
            # An ordinary response may still be in flight, so require the same key on two ticks.
            if candidate != suspect:
                suspect = candidate
                since = time.monotonic()
            elif candidate is not None:
                # A single interrupted rotation is easier to follow, so let the others finish.
                key_hash, name = candidate
                other_claims = (
                    target["claim"] for target in self._targets.values() if target["name"] != name
                )
                if not any(other_claims) or time.monotonic() > since + 1:
                    break
        self._killed = True
        self._daemon.kill()
        self._sandbox.faults.clear()
        self._lost_hash = key_hash
        self._show_new_events()
        self._screen.add_event(
            DemoEvent(datetime.now(UTC), DAEMON_TARGET, "killed", note="kill -9")
        )
        self._screen.announce(describe_crash(name, key_hash), "bold red")
        for _ in range(5):
            yield
        self._daemon.start()
        self._killed = False
        while not is_lost_key_deleted(self._trail, key_hash):
            yield
        self._screen.announce(describe_recovery(key_hash), "bold green")

    def _find_unacknowledged_key(self) -> tuple[str, str] | None:
        """Return the hash and target of a created key that is not in the audit trail yet."""
        for key in self._sandbox.account.all_keys():
            marker = parse_marker(key["name"])
            if marker is not None and key["hash"] not in self._trail.created:
                return key["hash"], marker.target
        return None
