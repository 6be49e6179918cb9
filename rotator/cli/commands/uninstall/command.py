"""``uninstall``: removes what rotator keeps for itself, and nothing that an application needs."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from rotator.adapters.vault import VaultLedgerStore
from rotator.cli import exit_codes
from rotator.cli.app import DEFAULT_CONFIG, Session
from rotator.cli.commands.uninstall.remaining_keys import KeyPrinter, OldKey, old_keys
from rotator.cli.common.session import agrees, pass_session, services_for
from rotator.cli.output import counted, say, warn
from rotator.core.formatting import few
from rotator.core.keys.installation import DOCUMENT as INSTALLATION
from rotator.core.ledger.model import Ledger
from rotator.core.model.actions import summarize_actions
from rotator.core.model.liveness import UNSEEN
from rotator.core.reasons import Reason
from rotator.core.rules.drain import stage_of
from rotator.engine.context import Context, documents_in, ledger_name
from rotator.engine.observation.observe import ledger_seen
from rotator.engine.operations.outcome import why_of
from rotator.engine.resync import resync
from rotator.engine.storage.audit import audited, note
from rotator.engine.storage.liveness import DOCUMENT as LAST_RUN
from rotator.engine.storage.liveness import last_run
from rotator.engine.storage.quota import DOCUMENT as WRITES
from rotator.engine.storage.quota import share_writes
from rotator.errors import Refused, RotatorError, Undecided
from rotator.events import LedgerChange, Phase
from rotator.ports import LedgerStore
from rotator.services.connection import in_threads, operator
from rotator.wiring import Services
from rotator.wiring.state_path import USUAL_MOUNT

_OWN = ("spend/", ledger_name(""), "groups/", WRITES, INSTALLATION)
"""What is ours below `vault.state`. Another installation may be there, too."""

_WAITS = (Reason.CLAIMED, Reason.BACKING_OFF)
_MANY = 20
_UNIT = Path("/etc/systemd/system/rotator.service")
_TOOLS = {"uv": "uv tool uninstall openrouter-rotator", "pipx": "pipx uninstall openrouter-rotator"}


@click.command()
@click.option("--dry-run", is_flag=True, help="Only list what would be removed, and what stays.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@pass_session
def uninstall(session: Session, *, dry_run: bool, yes: bool) -> int:
    """List what is removed and what stays, ask, and remove it. Stop the daemon first.

    It removes rotator's own data in Vault, and old keys that no application uses. Served keys, the
    secrets that hold them, lists of customers and the audit trail stay. It lists every old key that
    remains at OpenRouter, so save its output. For the rest, it prints commands. If it is
    interrupted, run it again.

    \b
    Examples:
      rotator uninstall --dry-run
      rotator uninstall
    """
    config = session.config()
    with services_for(config, "status") as services:
        sign, told = last_run(services.ledgers, services.config.rules) or (None, "")
        if sign is not None and sign.runs(services.clock.now()) and not dry_run:
            raise Undecided(
                f"{told}: stop it first. If it was killed, type this again in ten minutes"
            )
        if names := _documents(services):
            context = services.context()
            if context.question is not None:
                raise Undecided(context.question)
            ledgers = _ledgers(context.ledgers, names, config.daemon.workers)
            _tell(services, len(names), ledgers, cleans=sign is not None)
            if sign is None:
                warn(UNSEEN)
        else:
            say(f"Vault has nothing of rotator at {config.vault.state}")
    if dry_run:
        return exit_codes.DONE
    if names:
        if not agrees("Remove it?", yes=yes):
            warn("nothing was removed (without a terminal, add --yes)")
            return exit_codes.FAILURE
        with services_for(config, "uninstall") as services:
            # Without the sign of life, which goes first, ledgers may be missing that protect a key.
            _remove(services, cleans=sign is not None)
    with services_for(config, "status") as services:
        if commands := [*_commands(services)]:
            say("To remove the rest, type this:")
        for command in commands:
            say(f"  {command}", fold=False)
    return exit_codes.DONE


def _documents(services: Services) -> tuple[str, ...]:
    """Return the names of all documents of this installation, in the order in which they go."""
    ledgers = services.ledgers
    with _rights():
        found = documents_in(ledgers, (each for each in ledgers.names("") if each in _OWN))
        return tuple(sorted(found, key=lambda each: (each != LAST_RUN, each == INSTALLATION)))


@contextmanager
def _rights() -> Iterator[None]:
    """Say how to get a right that is missing. rotator needs it for nothing else."""
    try:
        yield
    except Refused as refused:
        if refused.status != 403:
            raise
        allow = "`rotator vault-policy --uninstall | vault policy write rotator -`"
        raise Undecided(
            f"{refused}. As an administrator of Vault, type {allow}, and then this command again"
        ) from None


def _ledgers(store: LedgerStore, names: Iterable[str], workers: int) -> dict[str, Ledger]:
    folder = ledger_name("")
    targets = [each.removeprefix(folder) for each in names if each.startswith(folder)]
    found = in_threads(workers, lambda each: ledger_seen(store.read(ledger_name(each))), targets)
    return {
        name: each.ledger
        for name, each in zip(targets, found, strict=True)
        if each.ledger is not None
    }


def _tell(services: Services, count: int, ledgers: Mapping[str, Ledger], *, cleans: bool) -> None:
    """List what goes and what stays."""
    config, now, printer = services.config, services.clock.now(), KeyPrinter(services.issuer)
    due, kept = list[OldKey](), list[OldKey]()
    for name, key in old_keys(ledgers):
        goes = cleans and stage_of(key, ledgers[name].policy, now).is_due(now)
        (due if goes else kept).append((name, key))
    served = {name: each.served for name, each in ledgers.items() if each.served is not None}
    paused = [name for name in served if ledgers[name].paused is not None]
    ends = [f"{n} on {key.expires_at:%Y-%m-%d}" for n, key in served.items() if key.expires_at]
    known = {*(each.name for each in config.targets), *(each.name for each in config.groups)}
    others = [name for name in ledgers if not {name, name.partition("/")[0]} & known]

    def lines(*told: tuple[str, list[str]]) -> None:
        for text, names in told:
            if names:
                say(f"- {text}: {', '.join(names)}", indent=4)

    say("This is removed for good:")
    say(f"- rotator's own data: {counted(count, 'document')} in Vault at {config.vault.state}")
    lines((f"also of targets that {config.source} does not name. Has another file them?", others))
    printer.print("- old keys, unless an application still uses them", due)
    say("This stays:")
    printer.print("- old keys", kept)
    if served:  # the only list that is shortened: it needs no action, and the secrets remain
        say(
            f"- served keys, and the secrets in Vault that hold them: {few(served, _MANY)}",
            indent=4,
        )
    lines(
        ("served keys that end. rotator will not replace them", ends),
        ("served keys that are off. rotator will not enable them again", paused),
        (
            "lists of customers. Changes, end dates and temporary limits have no effect any more",
            [path for each in config.groups for path in each.members],
        ),
        ("the audit trail", [str(config.audit.path or "standard output")]),
    )


def _remove(services: Services, *, cleans: bool) -> None:
    """Remove old keys, if nothing of ours is missing yet, and then all documents."""
    context, workers = services.context(), services.config.daemon.workers
    services.audit_start(context)
    note(context, "uninstall", None, operator())
    if cleans:
        _remove_old_keys(context, workers)
    names = _documents(services)
    # This comes first, because nothing identifies these keys once the ledgers are removed.
    if remaining := old_keys(_ledgers(context.ledgers, names, workers)):
        KeyPrinter(services.issuer).print("These old keys remain at OpenRouter", remaining)
        url = f"{services.config.openrouter.base_url}/keys/HASH"
        say(
            "Save this list. When no application uses a key any more, delete it by name in "
            f"OpenRouter's console, or with the management key: `DELETE {url}`"
        )

    def remove() -> None:
        services.ledgers.remove(names[0])
        in_threads(workers, services.ledgers.remove, names[1:-1])
        services.ledgers.remove(names[-1])

    op = f"{context.draw()}/uninstall"
    intent = LedgerChange(phase=Phase.INTENT, op=op, change="uninstall", base_version=0)
    with _rights():
        audited(context, intent, remove)
    say(f"removed {counted(len(names), 'document')} from Vault")


def _remove_old_keys(context: Context, workers: int) -> None:
    """Do what is due for old keys, as for those of targets that have left the configuration."""
    context.fleet.configure(())
    done = resync(context, (), for_each=lambda do, each: in_threads(workers, do, each))
    troubles = [] if done.failed is None else [done.failed]
    for each in done.reports:
        if did := summarize_actions(each.changed):
            say(f"{each.target.name}: {did}")
        if each.failure or (each.plan and each.plan.reason in _WAITS):
            troubles.append(f"{each.target.name}: {why_of(each)}")
    if troubles and context.gate.refused() is None:
        told = "rotator's data stays until old keys are removed: type this again later"
        raise RotatorError(f"{told}: {few(troubles)}")
    if troubles:
        warn(f"old keys stay as they are: {few(troubles)}")
    share_writes(context)  # or the end of this command would do so, when all is removed


def _commands(services: Services) -> Iterator[str]:
    """Yield commands for what rotator has no right to remove, or cannot while it runs.

    What the guides call so may be another installation's, unless this one uses it.
    """
    config, login = services.config, services.vault.token()
    if config.vault.state.startswith(f"{USUAL_MOUNT}/"):
        with suppress(Refused):
            if not VaultLedgerStore(services.vault, USUAL_MOUNT).names(""):
                yield f"vault secrets disable {USUAL_MOUNT}"
    auth = config.vault.auth
    if auth.method == "approle" and login.role is not None:
        yield f"vault delete auth/{auth.mount}/role/{login.role}"
    if "rotator" in login.policies:
        yield "vault policy delete rotator"
        if config.groups:
            yield "vault policy delete sign-up"
    if config.source == Path(DEFAULT_CONFIG) and _UNIT.exists():
        yield "rm -rf /etc/systemd/system/rotator* /etc/logrotate.d/rotator /usr/local/sbin/rotator"
        yield "rm -rf /opt/rotator /etc/rotator /var/lib/rotator /var/lib/private/rotator"
        yield "rm -f /etc/credstore.encrypted/rotator.*"
        yield "systemctl daemon-reload"
    yield from (command for tool, command in _TOOLS.items() if f"/{tool}/" in sys.prefix)
