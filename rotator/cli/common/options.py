"""What several commands take, read from text. A reader is an option's `type`."""

from __future__ import annotations

from datetime import date, datetime, time, timedelta, tzinfo

import click

from rotator.core.scheduling.durations import parse_duration
from rotator.core.scheduling.timestamps import is_plausible_timestamp
from rotator.redaction import redact
from rotator.services.clock import current_time

_MAX_REASON_CHARS = 500


def parse_duration_option(value: str) -> timedelta:
    try:
        return parse_duration(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def parse_reason_option(value: str) -> str:
    """Return why somebody does something. People will read it in several places."""
    words = value.strip()
    if not words or len(words) > _MAX_REASON_CHARS:
        raise click.BadParameter(f"must have 1 to {_MAX_REASON_CHARS} characters")
    if any("\ud800" <= character <= "\udfff" for character in words):
        raise click.BadParameter("is not valid text in this terminal's encoding (see LANG)")
    if redact(words) != words:
        raise click.BadParameter(
            "contains something like a secret, and `rotator status` would show it: leave it out"
        )
    return words


def parse_future_day(value: str, zone: tzinfo | None = None) -> datetime:
    """Return when a day begins, in this machine's time zone if no other is given."""
    now = current_time().astimezone(zone)
    week = [now.date() + timedelta(ahead) for ahead in range(1, 8)]
    named = next((each for each in week if f"{each:%A}".lower() == value.lower()), None)
    try:
        chosen = named or date.fromisoformat(value)
    except ValueError:
        raise click.BadParameter("must be a day, such as friday or 2026-12-20") from None
    begins = datetime.combine(chosen, time(), zone).astimezone(zone)
    if begins <= now or not is_plausible_timestamp(begins):
        raise click.BadParameter("must be a day in the future")
    return begins


json_option = click.option("--json", "as_json", is_flag=True, help="Print a JSON document.")
csv_option = click.option("--csv", "as_csv", is_flag=True, help="Print a table for a spreadsheet.")
group_option = click.option("--group", help="The group.  [default: the only one]")
over_option = click.option(
    "--over",
    type=click.IntRange(0, 100),
    metavar="PERCENT",
    help="Only those who have spent so much of their limit.",
)
timeout_option = click.option(
    "--timeout",
    type=parse_duration_option,
    metavar="DURATION",
    help="How long to try, such as 90s.  [default: twice daemon.claim_timeout]",
)
