"""``run``: the daemon, or one pass with ``--once``."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any, get_args

import click

from rotator.cli import exit_codes
from rotator.cli.app import Session
from rotator.cli.common.session import Interrupt, pass_session, services_for
from rotator.cli.common.target_format import failure_document, target_document
from rotator.cli.output import counted, document, say, short, warn
from rotator.config import Config
from rotator.core.model.actions import Change
from rotator.core.reasons import State
from rotator.engine.operations.outcome import why_of
from rotator.engine.reconcile import Report
from rotator.engine.storage.credit import look_at_credit, look_for_runaways
from rotator.engine.storage.liveness import give_sign
from rotator.errors import AuditUnavailable, ServiceError, Transient, Undecided
from rotator.secret import Secret

_log = logging.getLogger(__name__)


@click.command()
@click.option("--once", is_flag=True, help="Do what is due now, then exit.")
@click.option("--json", "as_json", is_flag=True, help="With --once: print a JSON document.")
@pass_session
def run(session: Session, *, once: bool, as_json: bool) -> int:
    """Run the daemon in the foreground.

    SIGTERM and SIGINT finish the current step and stop. SIGHUP reads the configuration again.
    SIGUSR1 rotates every target once.

    Exit code of --once: 0 all is well or on hold; 1 something failed; 3 something needs attention. The
    daemon exits with 0 after SIGTERM or SIGINT.

    \b
    Examples:
      rotator run
      rotator run --once                 for cron and CI
      rotator run --once --json
    """
    if as_json and not once:
        raise click.UsageError("use --json with --once; the daemon writes a log instead")
    return _once(session.config(logs=None), as_json=as_json) if once else _daemon(session)


def _daemon(session: Session) -> int:
    from rotator.daemon.loop import Daemon
    from rotator.daemon.notifications import Notifications
    from rotator.daemon.supervisor import Signals, supervise
    from rotator.web.audit_recorder import AuditRecorder
    from rotator.web.server import serve

    stop = threading.Event()
    # First of all: a SIGHUP or SIGUSR1 that nobody catches would end the process.
    with Signals() as signals:
        config = session.config(logs=None)
        for warning in config.warnings:
            _log.warning("%s", warning)
        with services_for(config, "run", stop.is_set) as services:
            recorder = AuditRecorder(services.audit, services.clock)
            daemon = Daemon(
                services,
                stop,
                load=session.load,
                loaded=session.set_up_logs,
                audit=recorder,
            )
            told = None
            if services.notifier is not None and config.notify is not None:
                told = Notifications(
                    daemon.state,
                    services.notifier,
                    config.notify.every,
                    lambda: services.context(asks=False),
                )
                told.start()
            token: Callable[[], Secret] | None = None
            if config.http is not None and config.http.allowances is not None:
                token = partial(services.references.read, config.http.allowances, "http.allowances")
                if config.http.allowances.vault is not None:  # no request may wait for Vault
                    token = cache(token)
            with serve(daemon.state, recorder, config.http, token):
                supervise(daemon, signals)
            if told is not None:
                told.finish()
    return 0


def _once(config: Config, *, as_json: bool) -> int:
    from rotator.daemon.notifications import ask_people, tell_people
    from rotator.daemon.once import run_once
    from rotator.daemon.secret_watch import keep_documents

    with (
        Interrupt().listening() as stopping,
        services_for(config, "run --once", stopping) as services,
    ):
        try:
            context = services.context()
        except Undecided as undecided:
            if services.notifier is not None:
                ask_people(services.notifier, services.context(asks=False), str(undecided))
            raise
        except Transient as error:  # somebody reads this in a mail from cron
            warn(f"{error}; nothing was changed, and applications keep their keys")
            return exit_codes.FAILURE
        try:
            services.audit_start(context)
        except AuditUnavailable:
            give_sign(context, rules=config.rules, comes_again=False)
            raise
        context, targets = services.with_members(context, warn)
        notes = services.groups.notes()
        passes = run_once(context, targets, config.daemon.workers)
        credit, runaways = None, dict[str, str]()
        with suppress(ServiceError):
            credit = look_at_credit(context)
        with suppress(ServiceError):
            runaways = look_for_runaways(context)
        if services.notifier is not None:
            tell_people(services.notifier, context, passes.reports, notes, credit, runaways)
        keep_documents(context, config.groups)
        give_sign(context, rules=config.rules, comes_again=False)
        reports = [passes.reports[each.name] for each in targets if each.name in passes.reports]
        others = [each for _, each in sorted(passes.others.items()) if deeds(each)]
        refused = context.gate.refused() is not None
    failing = [State.FAILING] if any(each.seen.failure for each in reports) else []
    code = exit_codes.exit_code(
        [*failing, *(each.seen.state for each in reports)],
        refused=refused,
        failed=passes.stopped or (passes.listing_failed is not None and not refused),
    )
    left_to_people = list(notes)
    if credit is not None and credit.has_ended:
        left_to_people += credit.trouble().values()
    if as_json:
        shown = [_target(report) for report in (*reports, *others)]
        document(
            {"targets": shown, "notes": left_to_people, "listing_failed": passes.listing_failed}
        )
    else:
        _tell(reports, passes.listing_failed)
        for each in others:
            say(f"{each.target.name}, which is not in this configuration: {deeds(each)}")
        for note in left_to_people:
            warn(note)
    return exit_codes.ATTENTION if left_to_people and code == exit_codes.DONE else code


def _target(report: Report) -> dict[str, Any]:
    shown = target_document(report.seen)
    shown["failure"] = failure_document(report.failure)
    shown["changed"] = [action.code for action in report.changed]
    return shown


_AT_REST = frozenset({State.OK, State.HELD, State.SUSPENDED, State.ENDED, State.OVER_LIMIT})


def deeds(report: Report) -> str:
    """Say in a few words what was done about a target, apart from its ledger, or ""."""
    return ", ".join(each.done for each in get_args(Change) if each.done and each in report.changed)


def _tell(reports: list[Report], listing_failed: str | None) -> None:
    quiet = 0
    for report in reports:
        if not report.changed and report.seen.state in _AT_REST:
            quiet += 1
            continue
        done = deeds(report) or ("noted what has changed" if report.changed else "nothing done")
        why = f": {why_of(report)}" if report.failure is not None else ""
        say(f"{report.target.name}: {report.seen.state}, {done}{why}")
        for old in report.seen.retiring if report.failure is not None else ():
            if old.key.disabled_at is None and old.place.is_due(report.at):
                say(f"{report.target.name}: the old key {short(old.key.hash)} still works")
    rest = f"; nothing to do for {quiet}" if quiet else ""
    say(f"{counted(len(reports), 'target')}{rest}")
    if listing_failed is not None:
        warn(f"could not list the account's keys: {listing_failed}")
