"""``audit verify``: was an audit trail changed, and does every intent have its outcome?"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import click

from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.common.options import json_option
from rotator.cli.common.session import pass_session, services_for
from rotator.cli.output import counted, document, safe, say, warn
from rotator.core.ledger.codec import Undecodable, decode_ledger
from rotator.core.ledger.model import AuditHead
from rotator.engine.context import ledger_versions
from rotator.services.audit_compat import add_released_verdict
from rotator.services.connection import in_threads

_LARGE = 50_000_000
"""Bytes that take about a second or more."""


@click.group()
def audit() -> None:
    """Work with audit trails."""


@audit.command(short_help="Verify that nothing was changed, and that each intent has an outcome.")
@click.argument("files", nargs=-1, required=True, metavar="FILE...")
@click.option(
    "--head",
    "heads",
    multiple=True,
    metavar="HASH",
    help="The digest of a line that must be there, as a ledger has it. Shows a cut end. Repeatable.",
)
@click.option(
    "--ledgers",
    is_flag=True,
    help="Look also for every line that Vault remembers. Run this on the machine that wrote them.",
)
@click.option(
    "--recording",
    is_flag=True,
    help="The files are logs of standard output: several trails, with log prefixes and other lines.",
)
@json_option
@pass_session
def verify(
    session: Session,
    *,
    files: tuple[str, ...],
    heads: tuple[str, ...],
    ledgers: bool,
    recording: bool,
    as_json: bool,
) -> int:
    """Verify the files of one trail, in any order. Packed files (.gz) work too; "-" is standard input.

    Exit code 0 if all is well, 1 if something is wrong or a non-empty file has no events, 2 if a
    file cannot be read.

    \b
    Examples:
      rotator audit verify /var/log/rotator/audit.jsonl*
      rotator audit verify --ledgers /var/log/rotator/audit.jsonl*
      rotator audit verify audit.jsonl --head 4c5e...
      kubectl logs rotator-5d8f9c-x2x7b | rotator audit verify --recording -
    """
    from rotator.adapters.audit.decoding import decoded_lines
    from rotator.adapters.audit.verify import read_lines
    from rotator.adapters.audit.verify import verify as verify_files

    def lines(name: str) -> Iterable[bytes]:
        if name == "-":
            return decoded_lines(sys.stdin.buffer)
        return _with_progress(name, read_lines(Path(name)))

    if "" in heads:  # from scripts that read it from a field that the ledgers no longer have
        warn(
            "--head is empty, so it is left out. To compare with what Vault remembers, use --ledgers."
        )
    heads = tuple(filter(None, heads))
    remembered = _remembered(session) if ledgers else {}
    sources = ((name, lines(name)) for name in files)
    try:
        report = verify_files(
            sources, expected_heads=heads, remembered=remembered, recording=recording
        )
    except (OSError, EOFError, zlib.error) as error:
        reason = (error.strerror if isinstance(error, OSError) else None) or str(error)
        where = getattr(error, "filename", None) or ", ".join(files)
        warn(f"cannot read {where}: {reason}")
        return exit_codes.USAGE
    if not report.lines and not report.problems:
        warn("the input is empty, so nothing was verified")
    if as_json:
        verdict = report.to_json()
        add_released_verdict(verdict, report, files)
        document(verdict)
    else:
        for finding in report.findings:
            say(str(finding))
        found = counted(len(report.problems), "problem") if report.problems else "no problems"
        say(f"{counted(report.lines, 'event')}, {counted(len(report.chains), 'chain')}: {found}")
    return exit_codes.FAILURE if report.problems else exit_codes.DONE


def _with_progress(name: str, lines: Iterable[bytes]) -> Iterator[bytes]:
    """Show on a terminal how much of a large file was read."""
    size = Path(name).stat().st_size if sys.stderr.isatty() else 0
    if size < _LARGE or name.endswith(".gz"):
        yield from lines
        return
    with click.progressbar(length=size, label=safe(Path(name).name), file=sys.stderr) as bar:
        read = 0
        for line in lines:
            yield line
            read += len(line)
            if read >= _LARGE:
                bar.update(read)
                read = 0


def _remembered(session: Session) -> dict[str, datetime]:
    """Return what all kept versions of the ledgers say of this machine's trail.

    Each version ends with the digest of the line that was the last one when it was written.
    """
    from rotator.adapters.audit.writer import name_of

    config = session.config()
    if config.audit.path is None:
        raise click.UsageError("--ledgers needs a file in `audit.path`, not standard output")
    with services_for(config, "status") as services:
        _, targets = services.with_members(services.context())

        def heads_in(name: str) -> list[tuple[AuditHead, datetime]]:
            found = []
            for record in ledger_versions(services.ledgers, name):
                assert record.document is not None
                assert record.created_time is not None
                with suppress(Undecodable):
                    latest = decode_ledger(record.document).audit_heads[-1:]
                    found += [(each, record.created_time) for each in latest]
            return found

        names = [each.name for each in targets]
        every = [
            each for some in in_threads(config.daemon.workers, heads_in, names) for each in some
        ]
    ours = name_of(config.audit.path)
    if every and not any(head.trail == ours for head, _ in every):
        known = ", ".join(sorted({head.trail for head, _ in every}))
        raise click.UsageError(f"Vault remembers no line of {ours}, but of {known}")
    return {head.digest: at for head, at in every if head.trail == ours}
