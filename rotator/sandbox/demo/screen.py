"""The demo's display: a live screen on a terminal, otherwise one plain line for each event."""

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
from rotator.sandbox.consumers import Report
from rotator.sandbox.demo.audit_events import SHORT_HASH_LENGTH, DemoEvent
from rotator.sandbox.demo.targets import KEY_CACHE_SECONDS, POLICY_SUMMARY, TARGET_NAMES

_BAR_WIDTH = 10
_OLD_KEYS_WIDTH = 78
_NAME_WIDTH = max(len(name) for name in TARGET_NAMES)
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


class PlainScreen:
    """The display for pipes and files, which prints one plain line for each event."""

    def __init__(self) -> None:
        self.start = datetime.now(UTC)

    def add_event(self, event: DemoEvent) -> None:
        """Show an event."""
        click.echo(self.format_event(event))

    def show(self, headline: str, targets: Mapping[str, Any], report: Report) -> None:
        """Show the current status. The plain display does nothing here.

        Args:
            targets: the targets from ``rotator status --json``, by name.
        """

    def format_event(self, event: DemoEvent) -> str:
        """Format an event as one line, with control characters escaped."""
        seconds = max(0.0, (event.at - self.start).total_seconds())
        return escape_controls(
            f"{seconds:5.1f}s  {event.target:{_NAME_WIDTH}}  {event.what:10}  "
            f"{event.key:{SHORT_HASH_LENGTH}}  {event.note}".rstrip()
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass


class LiveScreen(PlainScreen):
    """The display for terminals, which is redrawn several times per second."""

    def __init__(self, console: Console) -> None:
        super().__init__()
        self._console = console
        self._events: deque[DemoEvent] = deque(maxlen=40)
        self._live = Live(console=console, auto_refresh=False, vertical_overflow="crop")

    def add_event(self, event: DemoEvent) -> None:
        self._events.append(event)

    def show(self, headline: str, targets: Mapping[str, Any], report: Report) -> None:
        now = datetime.now(UTC)
        elapsed = (now - self.start).total_seconds()
        head = Text.assemble(("rotator demo", "bold"), f" {elapsed:5.1f}s  {headline}  ")
        rows = [head + _render_call_counts(report.calls, len(report.failures))]
        rows += [
            Text(f"{POLICY_SUMMARY}; keys cached for {KEY_CACHE_SECONDS}s", style="dim"),
            Text(),
        ]
        for name in TARGET_NAMES:
            rows += _render_target(name, targets.get(name), report, now)
        rows += [Text(), Text("audit trail", style="bold")]
        # Leave the terminal's last row empty, because writing to it would scroll the screen.
        height = self._console.height - 1
        for event in list(self._events)[-max(1, height - len(rows)) :]:
            style = "bold red" if "." in event.what else _STYLES.get(event.what, "")
            rows.append(Text(self.format_event(event), style=style))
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


def create_screen() -> PlainScreen:
    """Return the live screen if standard output is a capable terminal, else the plain display."""
    console = Console(highlight=False, emoji=False, markup=False)
    return (
        LiveScreen(console)
        if console.is_terminal and not console.is_dumb_terminal
        else PlainScreen()
    )


def _render_call_counts(calls: int, failed: int) -> Text:
    return Text(f"{calls:6,} calls  ").append(
        f"{failed:,} failed", "bold red" if failed else "green"
    )


def _render_target(name: str, target: Any, report: Report, now: datetime) -> list[Text]:
    """Render a target as two rows: the served key, and the old keys that are retiring."""
    calls = _render_call_counts(*report.counts_for(name))
    label = Text(f"{name:{_NAME_WIDTH}}  ", "bold")
    if target is None or target["served"] is None:
        return [
            Text.assemble(label, f"{'not seen yet':{SHORT_HASH_LENGTH + _BAR_WIDTH + 23}}", calls),
            Text(),
        ]
    served = target["served"]
    age = _seconds_since(served["minted_at"], now)
    seconds_left = -_seconds_since(target["next_due"], now)
    filled_cells = (
        round(_BAR_WIDTH * min(1.0, age / (age + seconds_left))) if seconds_left > 0 else _BAR_WIDTH
    )
    if target["next_due"] is None or target["state"] in {"disabled", "held", "failing", "foreign"}:
        due = target["state"]
    else:
        due = f"next in {seconds_left:.0f}s" if seconds_left > 0.5 else "rotating"
    served_row = Text.assemble(
        label,
        (f"{served['hash'][:SHORT_HASH_LENGTH]}  ", "bold green"),
        ("█" * filled_cells, "green"),
        ("░" * (_BAR_WIDTH - filled_cells), "dim"),
        f" {age:4.1f}s  {due:13}",
        calls,
    )
    old_keys = []
    for key in target["retiring"]:
        seconds_left = -_seconds_since(key["until"], now)
        old_keys.append(
            f"{key['hash'][:SHORT_HASH_LENGTH]} {key['stage']}"
            + (f" {seconds_left:.0f}s" if seconds_left > 0.5 else "")
        )
    return [
        served_row,
        Text(_fit_old_keys(" " * (_NAME_WIDTH + 2) + ("└ " if old_keys else ""), old_keys), "dim"),
    ]


def _fit_old_keys(prefix: str, keys: list[str]) -> str:
    """Join the old keys into a line that fits 80 columns. Keys that do not fit become ``+N``."""
    for shown in range(len(keys), 0, -1):
        more = [f"+{len(keys) - shown}"] if shown < len(keys) else []
        if len(line := prefix + "  ".join((*keys[:shown], *more))) <= _OLD_KEYS_WIDTH:
            return line
    return prefix


def _seconds_since(since: str | None, now: datetime) -> float:
    """Return the seconds since an ISO timestamp: negative for a future time, 0 for None."""
    return 0.0 if since is None else (now - datetime.fromisoformat(since)).total_seconds()
