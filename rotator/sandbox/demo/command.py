"""``python -m sandbox demo``: rotates keys, kills the daemon once, and checks the outcome."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, redirect_stdout
from datetime import UTC, datetime
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click

from rotator.cli.app import cli
from rotator.core.keys.marker import parse_marker
from rotator.sandbox.config import AUDIT_FILE_NAME, write_config
from rotator.sandbox.demo.audit_events import (
    DAEMON_TARGET,
    SHORT_HASH_LENGTH,
    AuditFollower,
    DemoEvent,
)
from rotator.sandbox.demo.daemon import Daemon
from rotator.sandbox.demo.result import check_outcome, has_completed_lifecycles
from rotator.sandbox.demo.screen import create_screen
from rotator.sandbox.demo.targets import SETTINGS, create_consumers, create_initial_keys
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.server import Sandbox

_TICK_SECONDS = 0.1
_MAX_OVERTIME_SECONDS = 40.0
"""The extra seconds that a slow machine gets until every target has had an old key deleted."""


@click.command(short_help="Watch rotator replace keys, for half a minute.")
@click.option(
    "--seconds",
    type=click.IntRange(5, 600),
    default=20,
    show_default=True,
    help="How long to rotate keys. Below 15, the daemon is not killed.",
)
@click.option(
    "--keep",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Keep the configuration, audit trail and log in this new or empty directory.",
)
def demo(*, seconds: int, keep: Path | None) -> None:
    """Watch rotator replace keys for half a minute, without an account.

    OpenRouter and Vault are simulated on this machine. The daemon is the real one; it is killed
    once, at the worst moment. Meanwhile applications use the keys. The exit code is 0 only if no
    call failed, no key was lost, and the audit trail is intact.

    \b
    Examples:
      python -m sandbox demo
      python -m sandbox demo --keep /tmp/demo && rotator audit verify /tmp/demo/audit.jsonl
    """
    if keep is not None and keep.is_dir() and any(keep.iterdir()):
        raise click.UsageError(f"{keep} is not empty")
    with ExitStack() as stack:
        if keep is None:
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="rotator-demo-")))
        else:
            keep.mkdir(mode=0o700, parents=True, exist_ok=True)
            folder = keep.resolve()
            click.echo(f"demo: the configuration, audit trail and log will be in {keep}")
        problems = _Demo(stack, folder, seconds).run()
    click.get_current_context().exit(1 if problems else 0)


class _Demo:
    """One run of the demo: the sandbox, the applications, the daemon and the display."""

    def __init__(self, stack: ExitStack, folder: Path, seconds: int) -> None:
        self._seconds = seconds
        self._sandbox = stack.enter_context(Sandbox())
        create_initial_keys(self._sandbox)
        self._config = write_config(self._sandbox, folder, SETTINGS)
        self._audit = folder / AUDIT_FILE_NAME
        self._trail = AuditFollower(self._audit)
        self._applications = stack.enter_context(create_consumers(self._sandbox))
        self._daemon = Daemon(self._config, folder / "daemon.log")
        stack.callback(self._daemon.kill)
        self._start = time.monotonic()
        self._screen = create_screen()
        self._targets: dict[str, Any] = {}
        self._lost_hash: str | None = None
        self._killed = False
        self._interrupted = False
        for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            previous_handler = signal.signal(signal_number, self._handle_signal)
            stack.callback(signal.signal, signal_number, previous_handler)

    def _handle_signal(self, *_: object) -> None:
        if self._interrupted:
            raise KeyboardInterrupt  # A second Ctrl-C quits immediately.
        self._interrupted = True

    def run(self) -> list[str]:
        """Run the demo, print its summary, and return the problems that were found."""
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
            time.sleep(
                2 * _TICK_SECONDS
            )  # Show that the applications keep working without the daemon.
            report = self._applications.stop()
            self._show_new_events()
            self._draw()
        result = check_outcome(self._sandbox, self._audit, self._trail, report, self._lost_hash)
        problems += result.problems
        retiring = sum(len(target["retiring"]) for target in self._targets.values())
        deleted = sum(len(hashes - {self._lost_hash}) for hashes in self._trail.deleted.values())
        click.echo(f"demo: {deleted} old keys deleted; {retiring} still retiring")
        if self._lost_hash is not None and not problems:
            click.echo("demo: the restarted daemon found and removed the key that it had lost")
        for problem in problems:
            click.echo(f"demo: WRONG: {problem}")
        click.echo(f"demo: {result.summary}")
        return problems

    def _is_over(self) -> bool:
        """Return whether to stop: on a signal, an unplanned daemon exit, or when time is up."""
        if self._interrupted or (self._daemon.exit_code() is not None and not self._killed):
            return True
        elapsed = time.monotonic() - self._start
        finished = (
            has_completed_lifecycles(self._trail, self._lost_hash)
            or self._applications.report().failures
        )
        return elapsed > self._seconds + (0 if finished else _MAX_OVERTIME_SECONDS)

    def _show_new_events(self) -> None:
        for event in self._trail.read():
            self._screen.add_event(event)

    def _draw(self) -> None:
        """Run ``rotator status --json`` in this process and redraw the display from its output."""
        output = StringIO()
        with redirect_stdout(output):
            cli(["--config", str(self._config), "status", "--json"], standalone_mode=False)
        if output.getvalue():
            targets = json.loads(output.getvalue())["targets"]
            self._targets = {target["name"]: target for target in targets}
        running = self._daemon.exit_code() is None
        state = "running" if running else "killed" if self._killed else "stopped"
        headline = f"daemon {state:7}  {self._trail.rotations} rotations"
        self._screen.show(headline, self._targets, self._applications.report())

    def _crash_scenario(self) -> Iterator[None]:
        """Kill the daemon at the worst moment, then restart it. Advance this generator every tick.

        The worst moment is after OpenRouter has created a key, but before the daemon has received
        the response. That response is the only place where the key's plaintext ever appears.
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
        suspect, since = None, 0.0
        while True:
            yield
            candidate = (
                self._find_unacknowledged_key() if self._sandbox.faults.hits(fault) else None
            )
            # An ordinary response may still be in flight, so require the same key on two ticks.
            if candidate != suspect:
                suspect, since = candidate, time.monotonic()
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
        now = datetime.now(UTC)
        self._screen.add_event(
            DemoEvent(now, DAEMON_TARGET, "killed", note=f"kill -9, rotating {name}")
        )
        note = "made, but nobody received its value"
        self._screen.add_event(DemoEvent(now, name, "lost", key_hash[:SHORT_HASH_LENGTH], note))
        for _ in range(5):
            yield
        self._daemon.start()
        self._killed = False

    def _find_unacknowledged_key(self) -> tuple[str, str] | None:
        """Return the hash and target of a created key that is not in the audit trail yet."""
        for key in self._sandbox.account.all_keys():
            marker = parse_marker(key["name"])
            if marker is not None and key["hash"] not in self._trail.created:
                return key["hash"], marker.target
        return None
