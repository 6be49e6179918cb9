"""The demo's display: a live screen on a terminal, otherwise one plain line for each event."""

import textwrap
from collections import deque
from collections.abc import Mapping
from copy import replace
from datetime import UTC, datetime
from typing import Any, Self

import click
from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from rotator.redaction import escape_control_characters
from rotator.sandbox.consumers import Report
from rotator.sandbox.demo.audit_events import SHORT_HASH_LENGTH, DemoEvent
from rotator.sandbox.demo.story import EVENT_LEGEND, INTRODUCTION, STAGE_LABELS, STAGE_LEGEND, WIDTH
from rotator.sandbox.demo.targets import TARGET_NAMES

_BAR_WIDTH = 10
_OLD_KEYS_WIDTH = 78
_NAME_WIDTH = max(len(name) for name in TARGET_NAMES)
_TARGET_HEADER = (
    f"{'TARGET':{_NAME_WIDTH}}  {'CURRENT KEY':{SHORT_HASH_LENGTH + _BAR_WIDTH + 5}}AGE  ROTATION"
)
_STYLES = {
    "created": "cyan",
    "published": "bold green",
    "unused": "yellow",
    "disabled": "magenta",
    "deleted": "red",
    "killed": "bold red",
    "attention": "bold red",
    "started": "bold",
    "stopped": "bold",
}


def _format_row(time: str, target: str, event: str, key: str, note: str) -> str:
    """Return one line of the event table, with aligned columns."""
    return (
        f"{time:>6}  {target:{_NAME_WIDTH}}  {event:9}  {key:{SHORT_HASH_LENGTH}}  {note}".rstrip()
    )


_EVENT_HEADER = _format_row("TIME", "TARGET", "EVENT", "KEY", "")


class Screen:
    """The interface of the demo's displays. This base class shows nothing, as ``--json`` needs."""

    shows_status = False
    """Whether `show` displays anything."""

    def __init__(self) -> None:
        self.start = datetime.now(UTC)

    def add_event(self, event: DemoEvent) -> None:
        """Show an event."""

    def announce(self, text: str, style: str) -> None:
        """Call out a turn in the story, such as the crash, in at most two lines."""

    def show(self, headline: str, targets: Mapping[str, Any], report: Report) -> None:
        """Show the current status.

        Args:
            targets: the targets from ``rotator status --json``, by name.
        """

    def format_event(self, event: DemoEvent) -> str:
        """Format an event as one line, with control characters escaped."""
        seconds = max(0.0, (event.at - self.start).total_seconds())
        return escape_control_characters(
            _format_row(f"{seconds:.1f}s", event.target, event.what, event.key, event.note)
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass


class PlainScreen(Screen):
    """The display for pipes and files, which prints one plain line for each event."""

    def add_event(self, event: DemoEvent) -> None:
        click.echo(textwrap.fill(self.format_event(event), WIDTH, subsequent_indent=" " * 8))

    def announce(self, text: str, style: str) -> None:
        del style
        click.echo(f"\n{textwrap.fill(text, WIDTH)}\n")

    def __enter__(self) -> Self:
        click.echo(f"{textwrap.fill(INTRODUCTION, WIDTH)}\n\nEach key goes through these events:")
        for label, meaning in EVENT_LEGEND.items():
            click.echo(f"  {label:11}{meaning}")
        click.echo(f"\n{_EVENT_HEADER}")
        return self


class LiveScreen(Screen):
    """The display for terminals, which is redrawn several times per second."""

    shows_status = True

    def __init__(self, console: Console) -> None:
        super().__init__()
        self._console = console
        self._events: deque[DemoEvent] = deque(maxlen=40)
        self._narration = INTRODUCTION, ""
        self._live = Live(console=console, auto_refresh=False, vertical_overflow="crop")

    def add_event(self, event: DemoEvent) -> None:
        # The screen has no room for a separate legend, so each event carries its explanation.
        self._events.append(replace(event, note=event.note or EVENT_LEGEND.get(event.what, "")))

    def announce(self, text: str, style: str) -> None:
        self._narration = text, style

    def show(self, headline: str, targets: Mapping[str, Any], report: Report) -> None:
        now = datetime.now(UTC)
        elapsed = (now - self.start).total_seconds()
        head = Text.assemble(("rotator demo", "bold"), f" {elapsed:5.1f}s  {headline}  ")
        rows = [head + _render_call_counts(report.calls, len(report.failures))]
        narration, narration_style = self._narration
        rows += [Text(line, narration_style) for line in textwrap.wrap(narration, WIDTH)]
        rows += [Text(), Text(_TARGET_HEADER, "bold")]
        for name in TARGET_NAMES:
            rows += _render_target(name, targets.get(name), report, now)
        rows += [Text(STAGE_LEGEND, "dim"), Text(), Text(_EVENT_HEADER, "bold")]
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


def create_screen() -> Screen:
    """Return the live screen if standard output is a capable terminal, else the plain display."""
    console = Console(highlight=False, emoji=False, markup=False)
    if console.is_terminal and not console.is_dumb_terminal:
        return LiveScreen(console)
    return PlainScreen()


def _render_call_counts(calls: int, failed: int) -> Text:
    """Return styled text with the total and failed request counts, the latter red unless zero."""
    return Text(f"{calls:5,} requests  ").append(
        f"{failed:,} failed", "bold red" if failed else "green"
    )


def _render_target(name: str, target: Any, report: Report, now: datetime) -> list[Text]:
    """Return a target's two rows: the served key, and the old keys that are retiring.

    `target` is its entry in ``rotator status --json``, or None before the first status.
    """
    calls = _render_call_counts(*report.counts_for(name))
    label = Text(f"{name:{_NAME_WIDTH}}  ", "bold")
    if target is None or target["served"] is None:
        return [
            Text.assemble(label, f"{'starting':{SHORT_HASH_LENGTH + _BAR_WIDTH + 23}}", calls),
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
        stage = STAGE_LABELS.get(key["stage"], key["stage"])
        old_keys.append(
            f"{key['hash'][:SHORT_HASH_LENGTH]} {stage}"
            + (f" {seconds_left:.0f}s" if seconds_left > 0.5 else "")
        )
    return [
        served_row,
        Text(_fit_old_keys(" " * (_NAME_WIDTH + 2) + ("└ " if old_keys else ""), old_keys), "dim"),
    ]


def _fit_old_keys(prefix: str, keys: list[str]) -> str:
    """Return `prefix` and the old keys within 80 columns. Keys that do not fit become ``+N``."""
    for shown in range(len(keys), 0, -1):
        more = [f"+{len(keys) - shown}"] if shown < len(keys) else []
        if len(line := prefix + "  ".join((*keys[:shown], *more))) <= _OLD_KEYS_WIDTH:
            return line
    return prefix


def _seconds_since(since: str | None, now: datetime) -> float:
    """Return the seconds since an ISO timestamp: negative for a future time, 0 for None."""
    return 0.0 if since is None else (now - datetime.fromisoformat(since)).total_seconds()
