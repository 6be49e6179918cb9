"""How the demo is shown: a live screen on a terminal, otherwise one plain line for each event."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Self

import click
from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from rotator.cli.output import escape_controls
from sandbox.consumers import Report
from sandbox.demo.audit_events import SHORT, Moment
from sandbox.demo.targets import CACHE_FOR, NAMES, POLICY

_BAR = 10
_OLD_KEYS_WIDTH = 78
_NAME = max(len(name) for name in NAMES)
_STYLES = {
    "born": "cyan",
    "served": "bold green",
    "drained": "yellow",
    "disabled": "magenta",
    "deleted": "red",
    "killed": "bold red",
    "lost": "bold red",
    "found": "bold yellow",
    "attention": "bold red",
    "started": "bold",
    "stopped": "bold",
}


class Lines:
    """One plain line for each event."""

    def __init__(self) -> None:
        self.start = datetime.now(UTC)

    def tell(self, moment: Moment) -> None:
        """Show something that happened."""
        click.echo(self.line(moment))

    def show(self, headline: str, targets: Mapping[str, Any], report: Report) -> None:
        """Show how things are: `targets` as ``rotator status --json`` prints them, by name."""

    def line(self, moment: Moment) -> str:
        """Return a moment as a line that is safe for a terminal."""
        seconds = max(0.0, (moment.at - self.start).total_seconds())
        return escape_controls(
            f"{seconds:5.1f}s  {moment.target:{_NAME}}  {moment.what:10}  "
            f"{moment.key:{SHORT}}  {moment.note}".rstrip()
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass


class LiveScreen(Lines):
    """A screen that is drawn again several times a second."""

    def __init__(self, console: Console) -> None:
        super().__init__()
        self._console = console
        self._moments: deque[Moment] = deque(maxlen=40)
        self._live = Live(console=console, auto_refresh=False, vertical_overflow="crop")

    def tell(self, moment: Moment) -> None:
        self._moments.append(moment)

    def show(self, headline: str, targets: Mapping[str, Any], report: Report) -> None:
        now = datetime.now(UTC)
        elapsed = (now - self.start).total_seconds()
        head = Text.assemble(("rotator demo", "bold"), f" {elapsed:5.1f}s  {headline}  ")
        rows = [head + _calls(report.calls, len(report.failures))]
        rows += [Text(f"{POLICY}; keys cached for {CACHE_FOR}s", style="dim"), Text()]
        for name in NAMES:
            rows += _target(name, targets.get(name), report, now)
        rows += [Text(), Text("audit trail", style="bold")]
        # The terminal's last row stays free: writing to it would scroll the first one away.
        height = self._console.height - 1
        for moment in list(self._moments)[-max(1, height - len(rows)) :]:
            style = "bold red" if "." in moment.what else _STYLES.get(moment.what, "")
            rows.append(Text(self.line(moment), style=style))
        rows += [Text()] * (height - len(rows))
        if not self._console.encoding.startswith("utf"):
            rows = [Text(row.plain.translate({9608: "#", 9617: ".", 9492: "-"})) for row in rows]
        for row in rows:
            row.no_wrap, row.overflow = True, "ellipsis"
        self._live.update(Group(*rows[:height]), refresh=True)

    def __enter__(self) -> Self:
        self._live.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.__exit__(None, None, None)


def screen() -> Lines:
    """Return the screen that fits to where standard output goes."""
    console = Console(highlight=False, emoji=False, markup=False)
    return LiveScreen(console) if console.is_terminal and not console.is_dumb_terminal else Lines()


def _calls(calls: int, failed: int) -> Text:
    return Text(f"{calls:6,} calls  ").append(
        f"{failed:,} failed", "bold red" if failed else "green"
    )


def _target(name: str, target: Any, report: Report, now: datetime) -> list[Text]:
    """Return two rows: the served key, and the keys that it replaced."""
    calls = _calls(*report.of(name))
    row = Text(f"{name:{_NAME}}  ", "bold")
    if target is None or target["served"] is None:
        return [Text.assemble(row, f"{'not seen yet':{SHORT + _BAR + 23}}", calls), Text()]
    served = target["served"]
    age = _seconds(served["minted_at"], now)
    left = -_seconds(target["next_due"], now)
    full = round(_BAR * min(1.0, age / (age + left))) if left > 0 else _BAR
    if target["next_due"] is None or target["state"] in {"disabled", "held", "failing", "foreign"}:
        due = target["state"]
    else:
        due = f"next in {left:.0f}s" if left > 0.5 else "rotating"
    first = Text.assemble(
        row,
        (f"{served['hash'][:SHORT]}  ", "bold green"),
        ("█" * full, "green"),
        ("░" * (_BAR - full), "dim"),
        f" {age:4.1f}s  {due:13}",
        calls,
    )
    old = []
    for key in target["retiring"]:
        left = -_seconds(key["until"], now)
        old.append(
            f"{key['hash'][:SHORT]} {key['stage']}" + (f" {left:.0f}s" if left > 0.5 else "")
        )
    return [first, Text(_fitted(" " * (_NAME + 2) + ("└ " if old else ""), old), "dim")]


def _fitted(prefix: str, keys: list[str]) -> str:
    """Return a line of old keys for a narrow terminal. Those that do not fit are only counted."""
    for shown in range(len(keys), 0, -1):
        more = [f"+{len(keys) - shown}"] if shown < len(keys) else []
        if len(line := prefix + "  ".join((*keys[:shown], *more))) <= _OLD_KEYS_WIDTH:
            return line
    return prefix


def _seconds(since: str | None, now: datetime) -> float:
    return 0.0 if since is None else (now - datetime.fromisoformat(since)).total_seconds()
