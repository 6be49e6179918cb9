"""``history``: what happened to targets, in sentences."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from datetime import date, datetime, time
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import click

from rotator.adapters.clock import SystemClock
from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.common.history_format import entry_document, line, when
from rotator.cli.common.options import json_option
from rotator.cli.common.session import complete_target, pass_session, services_for
from rotator.cli.output import document, say, warn
from rotator.core.formatting import few, moment
from rotator.core.ledger.codec import Undecodable, decode_ledger
from rotator.core.ledger.history import Entry, remembered
from rotator.core.ledger.model import Ledger
from rotator.core.scheduling.durations import parse_duration
from rotator.engine.context import ledger_versions
from rotator.errors import ServiceError
from rotator.services.connection import impatient, in_threads
from rotator.services.selection import named_targets, refuse_unknown, without_key
from rotator.wiring import Services

if TYPE_CHECKING:
    from rotator.adapters.audit.reader import Past

_MOST_LEDGERS = 200
"""Of more targets, no ledger is read: Vault has other work."""


def _since(value: str) -> datetime:
    """Return a time in the past: so long ago, or when a day began in this machine's time zone."""
    now = SystemClock().now()
    try:
        return now - parse_duration(value)
    except ValueError:
        pass
    try:
        begins = datetime.combine(date.fromisoformat(value), time()).astimezone()
    except (ValueError, OverflowError):
        told = "must be a duration such as 7d or 12h, or a date such as 2026-12-24"
        raise click.BadParameter(told) from None
    if begins > now:
        raise click.BadParameter("must be in the past")
    return begins


@click.command()
@click.argument("names", nargs=-1, metavar="[NAME...]", shell_complete=complete_target)
@click.option(
    "--since",
    metavar="WHEN",
    default="30d",
    type=_since,
    help="How far to look back: 7d, or a date such as 2026-12-24.  [default: 30d]",
)
@json_option
@pass_session
def history(session: Session, *, names: tuple[str, ...], since: datetime, as_json: bool) -> int:
    """Tell what happened to targets, the newest last.

    This comes from the audit trail of this machine. What that does not have, the ledgers in Vault
    tell in part. The exit code is 1 if nothing was found and a part of the trail is unreadable.

    \b
    Examples:
      rotator history
      rotator history billing-api --since 7d
    """
    config = session.config(forgiving=True)
    with services_for(impatient(config), "status") as services:
        entries, notes, blind = _told(services, names, since)
    for note in notes:
        warn(note)
    if as_json:
        shown = [entry_document(each) for each in entries]
        document({"since": moment(since), "entries": shown, "notes": notes})
    else:
        now = SystemClock().now()
        for entry in entries:
            say(line(entry, now, target=len(names) != 1), indent=15)
        if not entries and not blind:
            say(f"Nothing is known to have happened since {when(since, now).strip()}.")
    return exit_codes.FAILURE if blind else exit_codes.DONE


def _told(
    services: Services, names: Collection[str], since: datetime
) -> tuple[list[Entry], list[str], bool]:
    """Return what happened, what may be missing, and whether no source could be read."""
    from rotator.adapters.audit.history import LEDGER_CHANGES, joined, tell
    from rotator.adapters.audit.reader import past

    config = services.config
    trail = past(config.audit.path, since) if config.audit.path is not None else None
    found = tell(trail.outcomes(names, LEDGER_CHANGES)) if trail is not None else []
    known = {each.target for each in found if each.target is not None}
    _refuse_unknown(services, [name for name in names if name not in known])
    begins = trail.begins if trail is not None else None
    covered = begins is not None and begins <= since
    targets = set(names) or (known if covered else known | {each.name for each in config.targets})
    whole = covered or (trail is not None and trail.whole)
    read, error = _ledgers(
        services, targets if len(targets) <= _MOST_LEDGERS else (), older=not whole
    )
    older = [
        entry
        for name, versions in (read if not covered else {}).items()
        for entry in remembered(name, versions)
        if since <= entry.at and (begins is None or entry.at < begins)
    ]
    notes = [str(error)] if error is not None else []
    if older or not whole or (trail is not None and trail.unread):
        less = ""
        if not covered and len(targets) > _MOST_LEDGERS:
            less = f" Name some of the {len(targets)} targets to see what Vault remembers."
        elif not covered and error is None:
            less = " What is older" if begins is not None else " This"
            less += " is from the ledgers in Vault, which remember less."
        notes.append(f"{_missing(config.audit.path, trail)}.{less}")
    latest = {name: versions[-1] for name, versions in read.items() if versions}
    entries = [*sorted(older, key=lambda each: each.at), *joined(found, latest)]
    # An empty result proves nothing if a part of the trail could not be read.
    inconclusive = not entries and trail is not None and bool(trail.unread)
    return entries, notes, inconclusive or (begins is None and error is not None)


def _missing(path: Path | None, trail: Past | None) -> str:
    """Say why the trail does not tell everything, and what to do about it."""
    if path is None or trail is None:
        return "the audit trail is on standard output: see the log of `rotator run`"
    if trail.unread:
        why = next(iter(trail.unread.values()))
        files = [file for file, cause in trail.unread.items() if cause == why]
        others = [f"{file} ({cause})" for file, cause in trail.unread.items() if cause != why]
        return "cannot read " + "; ".join([f"{few(files)} ({why})", *others])
    if trail.begins is None:
        return f"there is no audit trail at {path}: type this where rotator runs"
    begins = when(trail.begins, SystemClock().now()).strip()
    return f"the audit trail here begins on {begins}: older files may be in a backup"


def _refuse_unknown(services: Services, names: Collection[str]) -> None:
    """Refuse names that neither the trail nor the configuration has. Of customers, Vault knows."""
    refuse_unknown(services.config, names)
    own = {each.name for each in services.config.targets}
    if not own.issuperset(names):
        _, targets = services.with_members(services.context())
        named_targets(services.config, targets, names, without_key(services))


def _ledgers(
    services: Services, targets: Iterable[str], *, older: bool
) -> tuple[dict[str, list[Ledger]], ServiceError | None]:
    """Return ledgers by target, the oldest version first, and the error that ended the reading."""
    error: ServiceError | None = None

    def read(target: str) -> list[Ledger]:
        nonlocal error
        found: list[Ledger] = []
        if error is not None:
            return found
        try:
            for record in islice(ledger_versions(services.ledgers, target), None if older else 1):
                assert record.document is not None
                with suppress(Undecodable):
                    found.append(decode_ledger(record.document, lenient=True))
        except ServiceError as failed:
            error = failed
        return found[::-1]

    names = sorted(targets)
    versions = in_threads(services.config.daemon.workers, read, names)
    return dict(zip(names, versions, strict=True)), error
