"""Runs the demo: rotates keys, kills the daemon once, and checks the outcome."""

import json
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, redirect_stdout
from copy import replace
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
from rotator.sandbox.demo.overtime import MAX_STALL_SECONDS, Overtime
from rotator.sandbox.demo.result import (
    DemoResult,
    check_outcome,
    count_claims,
    is_lost_key_deleted,
    list_pending_events,
    pluralize,
)
from rotator.sandbox.demo.screen import Screen
from rotator.sandbox.demo.story import describe_crash, describe_recovery
from rotator.sandbox.demo.targets import (
    SETTINGS,
    TARGET_NAMES,
    create_consumers,
    create_initial_keys,
    postpone_rotations,
)
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.server import Sandbox
from rotator.structs import Frozen

_TICK_SECONDS = 0.1
_MIN_SECONDS_FOR_CRASH = 15
_MAX_HOLD_SECONDS = 0.5
"""How long the crash waits for other rotations to end. This is below the daemon's request timeout."""


class Program(Frozen):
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
    lasts `seconds`, and then continues until every target has had an old key deleted. With at least
    15 `seconds`, the daemon is killed once, and the demo also waits for its recovery.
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
        self._has_crash = seconds >= _MIN_SECONDS_FOR_CRASH
        self._is_recovery_pending = self._has_crash
        self._overtime = Overtime()
        self._problems: list[str] = []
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
        with self._screen:
            self._daemon.start()
            crash = self._crash_scenario()
            wind_down = self._wind_down()
            ticks = 0
            while not self._is_over():
                time.sleep(_TICK_SECONDS)
                self._show_new_events()
                next(crash, None)
                next(wind_down, None)
                if ticks % 4 == 0:
                    self._draw()
                ticks += 1
            if (code := self._daemon.exit_code() or self._daemon.stop()) != 0:
                self._problems.append(f"the daemon did not stop properly (exit code {code})")
            self._wait_for_requests()
            report = self._applications.stop()
            self._show_new_events()
            self._draw()
        result = check_outcome(self._sandbox, self._audit, self._trail, report, self._lost_hash)
        return replace(
            result, problems=self._problems + result.problems, interrupted=self._interrupted
        )

    def _is_over(self) -> bool:
        """Return whether to stop: on a signal, an unplanned daemon exit, or when time is up.

        While no request has failed, the demo continues after its time until all expected events
        have happened. If they stop arriving, that is recorded as a problem.
        """
        if self._interrupted or (self._daemon.exit_code() is not None and not self._killed):
            return True
        now = time.monotonic()
        if now <= self._start + self._seconds:
            return False
        pending = list_pending_events(self._sandbox, self._trail, self._lost_hash)
        if self._is_recovery_pending:
            pending += ["the recovery"] if self._lost_hash else ["the crash", "the recovery"]
        if not pending or self._applications.report().failures:
            return True
        if has_stalled := self._overtime.has_stalled(len(pending), now):
            self._problems.append(
                f"waited {MAX_STALL_SECONDS:.0f} seconds for {', '.join(pending)}; "
                "run the demo with --keep DIR, and read DIR/daemon.log"
            )
        return has_stalled

    def _wait_for_requests(self) -> None:
        """Wait for another request of each application, to show that it works without the daemon."""
        before = self._applications.report()
        for name in TARGET_NAMES:
            # The first request to end may have begun while the daemon was still running.
            expected = before.counts_for(name)[0] + 2
            while self._applications.report().counts_for(name)[0] < expected:
                time.sleep(_TICK_SECONDS)

    def _show_new_events(self) -> None:
        """Read new audit records, which updates the counts, and display their events."""
        for event in self._trail.read():
            self._screen.add_event(event)

    def _draw(self) -> None:
        """Run ``rotator status --json`` in this process and redraw the display from its output."""
        if not self._screen.shows_status:
            return  # The command would take CPU time from the simulated services in this process.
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
        if not self._has_crash:
            return
        while time.monotonic() < self._start + 0.35 * self._seconds:
            yield
        earlier_keys = {key["hash"] for key in self._sandbox.account.all_keys()}
        delay_response = Fault(
            kind=FaultKind.LATENCY,
            api="openrouter",
            method="POST",
            path="*/keys",
            effect=True,
            seconds=30,
        )
        fault = self._sandbox.faults.add(delay_response)
        while not self._sandbox.faults.hits(fault):
            yield
        # A single interrupted rotation is easier to follow, so let the others finish.
        hold_until = time.monotonic() + _MAX_HOLD_SECONDS
        while count_claims(self._sandbox) > 1 and time.monotonic() < hold_until:
            yield
        self._killed = True
        self._daemon.kill()
        self._sandbox.faults.clear()
        # Only now is the audit trail final, so a key that it lacks is lost and not just in flight.
        self._show_new_events()
        while (lost := self._find_unacknowledged_key(earlier_keys)) is None:
            yield
        key_hash, name = lost
        self._lost_hash = key_hash
        self._screen.add_event(
            DemoEvent(datetime.now(UTC), DAEMON_TARGET, "killed", note="kill -9")
        )
        self._screen.announce(describe_crash(name, key_hash), "bold red")
        for _ in range(5):
            yield
        self._daemon.start()
        self._killed = False
        while not self._has_last_daemon_started() or not is_lost_key_deleted(self._trail, key_hash):
            yield
        self._is_recovery_pending = False
        self._screen.announce(describe_recovery(key_hash), "bold green")

    def _has_last_daemon_started(self) -> bool:
        """Return whether the daemon has started, and is not going to be killed."""
        return self._trail.starts == (2 if self._has_crash else 1)

    def _wind_down(self) -> Iterator[None]:
        """End the rotations when the time is up. Advance this generator every tick.

        On a busy machine, rotations every few seconds never leave a target idle. The observation of
        each resync is then outdated before it is used, and no resync finds the orphaned key.
        """
        while not (
            time.monotonic() > self._start + self._seconds
            and self._has_last_daemon_started()
            and all(self._trail.rotations[name] for name in TARGET_NAMES)
        ):
            yield
        postpone_rotations(self._config)
        self._daemon.reload()
        note = "no more rotations; old keys retire"
        self._screen.add_event(DemoEvent(datetime.now(UTC), DAEMON_TARGET, "reload", note=note))

    def _find_unacknowledged_key(self, earlier_keys: set[str]) -> tuple[str, str] | None:
        """Return the hash and target of a key that is new, and is not in the audit trail."""
        known = earlier_keys | self._trail.created
        for key in self._sandbox.account.all_keys():
            marker = parse_marker(key["name"])
            if marker is not None and key["hash"] not in known:
                return key["hash"], marker.target
        return None
