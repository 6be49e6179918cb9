"""``python -m sandbox demo``: rotate keys for a while, kill the daemon once, and judge."""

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
from sandbox.config import AUDIT, write_config
from sandbox.demo.audit_events import DAEMON, SHORT, Moment, Trail
from sandbox.demo.daemon import Daemon
from sandbox.demo.result import judge, lives_are_over
from sandbox.demo.screen import screen
from sandbox.demo.targets import SETTINGS, applications, serve_hand_made_keys
from sandbox.faults import Fault, FaultKind
from sandbox.server import Sandbox

_TICK = 0.1
_LONGER = 40.0
"""Seconds to wait at most, on a slow machine, until the life of a key is over."""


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
    def __init__(self, stack: ExitStack, folder: Path, seconds: int) -> None:
        self._seconds = seconds
        self._sandbox = stack.enter_context(Sandbox())
        serve_hand_made_keys(self._sandbox)
        self._config = write_config(self._sandbox, folder, SETTINGS)
        self._audit = folder / AUDIT
        self._trail = Trail(self._audit)
        self._applications = stack.enter_context(applications(self._sandbox))
        self._daemon = Daemon(self._config, folder / "daemon.log")
        stack.callback(self._daemon.kill)
        self._start = time.monotonic()
        self._screen = screen()
        self._targets: dict[str, Any] = {}
        self._lost: str | None = None
        self._killed = False
        self._stopped = False
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            old = signal.signal(number, self._stop)
            stack.callback(signal.signal, number, old)

    def _stop(self, *_: object) -> None:
        if self._stopped:
            raise KeyboardInterrupt  # the second Ctrl-C quits at once
        self._stopped = True

    def run(self) -> list[str]:
        """Run the demo, print what was found, and return the problems."""
        problems = []
        with self._screen:
            self._daemon.start()
            accident = self._accident()
            ticks = 0
            while not self._is_over():
                time.sleep(_TICK)
                self._tell()
                next(accident, None)
                if ticks % 4 == 0:
                    self._draw()
                ticks += 1
            if (code := self._daemon.exit_code() or self._daemon.stop()) != 0:
                problems.append(f"the daemon did not stop properly (exit code {code})")
            time.sleep(2 * _TICK)  # the applications go on without the daemon
            report = self._applications.stop()
            self._tell()
            self._draw()
        verdict = judge(self._sandbox, self._audit, self._trail, report, self._lost)
        problems += verdict.problems
        retiring = sum(len(target["retiring"]) for target in self._targets.values())
        deleted = sum(len(hashes - {self._lost}) for hashes in self._trail.deleted.values())
        click.echo(f"demo: {deleted} old keys deleted; {retiring} still retiring")
        if self._lost is not None and not problems:
            click.echo("demo: the restarted daemon found and removed the key that it had lost")
        for problem in problems:
            click.echo(f"demo: WRONG: {problem}")
        click.echo(f"demo: {verdict.summary}")
        return problems

    def _is_over(self) -> bool:
        if self._stopped or (self._daemon.exit_code() is not None and not self._killed):
            return True
        elapsed = time.monotonic() - self._start
        finished = lives_are_over(self._trail, self._lost) or self._applications.report().failures
        return elapsed > self._seconds + (0 if finished else _LONGER)

    def _tell(self) -> None:
        for moment in self._trail.read():
            self._screen.tell(moment)

    def _draw(self) -> None:
        out = StringIO()
        with redirect_stdout(out):
            cli(["--config", str(self._config), "status", "--json"], standalone_mode=False)
        if out.getvalue():
            targets = json.loads(out.getvalue())["targets"]
            self._targets = {target["name"]: target for target in targets}
        running = self._daemon.exit_code() is None
        state = "running" if running else "killed" if self._killed else "stopped"
        headline = f"daemon {state:7}  {self._trail.rotations} rotations"
        self._screen.show(headline, self._targets, self._applications.report())

    def _accident(self) -> Iterator[None]:
        """Kill the daemon at the worst moment; goes on a little at each tick.

        OpenRouter has made a key and shown its value once, in an answer that nobody received.
        """
        if self._seconds < 15:
            return
        while time.monotonic() < self._start + 0.35 * self._seconds:
            yield
        held = Fault(
            kind=FaultKind.LATENCY,
            api="openrouter",
            method="POST",
            path="*/keys",
            effect=True,
            seconds=30,
        )
        fault = self._sandbox.faults.add(held)
        suspect, since = None, 0.0
        while True:
            yield
            found = self._key_without_answer() if self._sandbox.faults.hits(fault) else None
            if found != suspect:  # other answers may be on their way: look again
                suspect, since = found, time.monotonic()
            elif found is not None:
                # One accident is enough to follow, so wait a moment until other targets are idle.
                hash_, name = found
                others = (t["claim"] for t in self._targets.values() if t["name"] != name)
                if not any(others) or time.monotonic() > since + 1:
                    break
        self._killed = True
        self._daemon.kill()
        self._sandbox.faults.clear()
        self._lost = hash_
        now = datetime.now(UTC)
        self._screen.tell(Moment(now, DAEMON, "killed", note=f"kill -9, rotating {name}"))
        note = "made, but nobody received its value"
        self._screen.tell(Moment(now, name, "lost", hash_[:SHORT], note))
        for _ in range(5):
            yield
        self._daemon.start()
        self._killed = False

    def _key_without_answer(self) -> tuple[str, str] | None:
        """Return the hash and target of a key that rotator asked for and does not know yet."""
        for key in self._sandbox.account.all_keys():
            marker = parse_marker(key["name"])
            if marker is not None and key["hash"] not in self._trail.born:
                return key["hash"], marker.target
        return None
