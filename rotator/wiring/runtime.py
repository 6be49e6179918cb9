"""Connects everything: from a configuration to the ports that the engine needs."""

from __future__ import annotations

import os
import re
import secrets
import socket
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import TYPE_CHECKING, BinaryIO

from rotator import __version__
from rotator.adapters.clock import SystemClock
from rotator.adapters.hooks import ConfiguredHooks, Hook
from rotator.adapters.notify import Notifier
from rotator.adapters.openrouter import OpenRouterIssuer, OpenRouterSettings
from rotator.adapters.vault import (
    VaultClient,
    VaultLedgerStore,
    VaultSecretStore,
    VaultSettings,
)
from rotator.config import Config, References
from rotator.core.keys.installation import Installation, Wanted, begun
from rotator.core.ledger.model import AuditHead
from rotator.core.model.snapshot import Identity, Settings
from rotator.core.target import HookEvent, Target
from rotator.engine.context import Context
from rotator.engine.customers.registry import Groups
from rotator.engine.fleet import Fleet
from rotator.engine.observation.copied_ledgers import CopiedLedgers
from rotator.engine.observation.installation import NONE_YET, open_installation, seen_installation
from rotator.engine.observation.key_listing import Account
from rotator.engine.rate_limiter import Gate
from rotator.engine.storage.audit import append
from rotator.engine.storage.quota import MANY, share_writes
from rotator.errors import AuditUnavailable, ServiceError, Undecided
from rotator.ports import AuditSink, Clock, LedgerStore, UnsettledIntent
from rotator.wait_budget import EMERGENCY, Patience
from rotator.wiring.credentials import ManagementKey, check_references, proxy_url, vault_login

if TYPE_CHECKING:
    from rotator.events import Event

READ_ONLY = frozenset({"plan", "status", "check", "keys", "spend"})
"""Commands that change nothing, and so need no audit trail."""


def draw() -> str:
    """Return 16 random hex digits."""
    return secrets.token_hex(8)


class NoAudit:
    """The audit trail of a command that changes nothing."""

    def append(self, event: Event) -> str:
        raise AuditUnavailable(f"a command that changes nothing cannot record {event.name}")

    def head(self) -> AuditHead:
        return AuditHead("", "0" * 64)

    def check(self) -> None:
        raise AuditUnavailable("a command that changes nothing has none")

    def unsettled(self) -> tuple[UnsettledIntent, ...]:
        return ()


def settings_of(config: Config, targets: int) -> Settings:
    """Return the settings that decisions depend on, for as many targets."""
    daemon = config.daemon
    return Settings(
        claim_timeout=daemon.claim_timeout,
        adopt_over=daemon.adopt_over,
        max_dead=daemon.max_dead.of(targets),
        resync=daemon.resync,
    )


def _in_parallel(
    threads: int, work: Callable[[Target], None], targets: Iterable[Target], seconds: float | None
) -> None:
    pool = ThreadPoolExecutor(threads, thread_name_prefix="look")
    try:
        wait([pool.submit(work, target) for target in targets], timeout=seconds)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


@dataclass(frozen=True, slots=True)
class Services:
    """Everything that was opened for one command. `close` closes it."""

    config: Config
    mode: str
    clock: Clock
    vault: VaultClient
    secrets: VaultSecretStore
    ledgers: VaultLedgerStore
    issuer: OpenRouterIssuer
    audit: AuditSink
    fleet: Fleet
    gate: Gate
    groups: Groups
    hooks: ConfiguredHooks
    notifier: Notifier | None
    stopping: Callable[[], bool]
    references: References
    holder: str
    patience: Patience = field(default_factory=Patience)
    begun: list[Context] = field(default_factory=list)
    """With what it was recorded that the process started, until it is recorded that it stops."""

    def context(self, *, asks: bool = True) -> Context:
        """Return the ports and the shared state. This reads from Vault which installation it is.

        If there is none yet, a command that changes nothing gets a placeholder.

        Args:
            asks: False if a person says right now whose the account's keys are.

        Raises:
            Undecided: only a person knows whose keys these are.
            ServiceError: the installation cannot be read or created.
        """
        if self.mode in READ_ONLY:
            found, question = seen_installation(self.ledgers, self.wanted())
            return replace(self._context_of(found), question=question)
        return self._context_of(self._installation() if asks else NONE_YET)

    def _installation(self) -> Installation:
        runs = self.mode.startswith("run")
        return open_installation(self._context_of(NONE_YET), self.wanted(), may_name=runs)

    def identity(self) -> Identity:
        """Return who is acting, as Vault says now.

        Raises:
            Undecided, ServiceError: as `context`.
        """
        return self._identity_of(self._installation())

    def question(self, context: Context, account: Account | None) -> str | None:
        """Return what only a person can answer before any key is changed, or None.

        Args:
            account: a listing of its keys, if one was made.
        """
        if account is not None and context.identity.installation == NONE_YET.id:
            try:
                begun(self.wanted(), account.keys.values(), account.at, NONE_YET.id)
            except Undecided as undecided:
                return str(undecided)
        return context.question

    def wanted(self) -> Wanted:
        """Return what the configuration says of the installation."""
        config = self.config
        keys = (*(each.key for each in config.targets), *(each.key for each in config.groups))
        named = frozenset(key.workspace_id for key in keys if key.workspace_id is not None)
        return Wanted(config.instance, config.vault.copy_of, config.vault.state, named)

    def _context_of(self, installation: Installation) -> Context:
        """Return the ports and the shared state for an installation."""
        ledgers: LedgerStore = self.ledgers
        if installation.copied_from is not None:
            ledgers = CopiedLedgers(ledgers, installation.id)
        context = Context(
            clock=self.clock,
            issuer=self.issuer,
            secrets=self.secrets,
            ledgers=ledgers,
            audit=self.audit,
            identity=self._identity_of(installation),
            settings=settings_of(self.config, len(self.config.targets)),
            gate=self.gate,
            draw=draw,
            stopping=self.stopping,
            hooks=self.hooks,
            in_parallel=partial(_in_parallel, self.config.daemon.workers),
            fleet=self.fleet,
            patience=self.patience,
        )
        return replace(context, current=partial(self.groups.current, context))

    def _identity_of(self, installation: Installation) -> Identity:
        return Identity(
            installation.instance or self.config.instance,
            installation.id,
            self.holder,
            installation.copied_from,
            installation.adopted_until,
        )

    def with_members(
        self, context: Context, tell: Callable[[str], None] | None = None
    ) -> tuple[Context, tuple[Target, ...]]:
        """Look for the members of groups, and return all targets, with the context for so many.

        Args:
            tell: is told of a group that cannot be read. Its members are missing then: a leaked
                key of another target must not wait for them. Without it, that is an error.

        Raises:
            ServiceError, AuditUnavailable: as `Groups.follow`.
        """
        try:
            self.groups.follow(context)
        except ServiceError as error:
            if tell is None:
                raise
            tell(f"left out the customers of a group: {error}")
        targets = (*self.config.targets, *self.groups.targets())
        self.fleet.configure(targets, complete=not self.config.ignored and self.groups.are_known())
        return replace(context, settings=settings_of(self.config, len(targets))), targets

    def audit_start(self, context: Context) -> None:
        """Write into the audit trail that this process started."""
        from rotator.events import Phase, ProcessStart, Result

        event = ProcessStart(
            phase=Phase.OUTCOME,
            op=f"{draw()}/start",
            result=Result.DONE,
            version=__version__,
            holder=self.holder,
            mode=self.mode,
            config_sha256=self.config.sha256,
        )
        append(context, event)
        self.begun.append(context)

    def say_goodbye(self, context: Context) -> None:
        """Write into the audit trail that this process stops."""
        from rotator.events import Phase, ProcessStop, Result

        self.begun.clear()
        if context.gate.unshared()[1] >= MANY:
            share_writes(context)
        op = f"{draw()}/stop"
        append(
            context,
            ProcessStop(phase=Phase.OUTCOME, op=op, result=Result.DONE, holder=self.holder),
        )

    def close(self) -> None:
        self.issuer.close()
        self.vault.close()
        if hasattr(self.audit, "close"):  # a file
            self.audit.close()


def connect(
    config: Config,
    *,
    mode: str,
    stopping: Callable[[], bool] = lambda: False,
    clock: Clock | None = None,
    output: BinaryIO | None = None,
    emergency: Callable[[AuditUnavailable], None] | None = None,
) -> Services:
    """Open what a command needs. Nothing is sent yet.

    Args:
        mode: the command's name.
        stopping: tells if the process was asked to stop.
        clock: the system's by default.
        output: takes the audit trail instead of standard output, if the configuration says so.
        emergency: given if keys must be stopped although the audit file fails. It is told when the events
            begin to go to standard error.

    Raises:
        ConfigurationError: a certificate, an address or a reference cannot be used.
        AuditUnavailable: the audit file cannot be opened.
    """
    clock = clock or SystemClock()
    patience = Patience(clock.monotonic, EMERGENCY if emergency is not None else inf)
    fleet = Fleet.for_targets(config.targets, complete=not config.ignored)
    allowed = config.openrouter
    gate = Gate(clock, allowed.writes_per_minute, stopping, allowed.writes_per_day)
    groups = Groups(config.groups, accepts=mode not in READ_ONLY)
    own = References(os.environ)  # what is needed to reach Vault does not come from there
    vault = VaultClient(
        VaultSettings(
            address=config.vault.address,
            namespace=config.vault.namespace,
            ca_cert=config.vault.ca_cert,
            client_cert=config.vault.client_cert,
            client_key=config.vault.client_key,
            tls_server_name=config.vault.tls_server_name,
            proxy=partial(proxy_url, config.vault.proxy, own, "vault.proxy"),
            timeout=config.vault.timeout,
        ),
        vault_login(config, own),
        clock,
        threads=config.daemon.workers + 4,  # the start's, the resync's, a reload's
        patience=patience,
    )
    store = VaultSecretStore(vault)
    references = References(os.environ, lambda where: store.read_reference(where.path, where.field))
    if mode != "check":
        check_references(config, references, mode)
    issuer = OpenRouterIssuer(
        OpenRouterSettings(
            base_url=config.openrouter.base_url,
            timeout=config.openrouter.timeout,
            proxy=partial(proxy_url, config.openrouter.proxy, own, "openrouter.proxy"),
            ca_cert=config.openrouter.ca_cert,
        ),
        ManagementKey(config.openrouter.management_key, references, gate, clock),
        clock,
    )
    notifier = _notifier(config, references)
    return Services(
        config=config,
        mode=mode,
        clock=clock,
        vault=vault,
        secrets=store,
        ledgers=VaultLedgerStore(vault, config.vault.state),
        issuer=issuer,
        audit=NoAudit()
        if mode in READ_ONLY
        else _audit(config, clock, output, emergency, patience),
        fleet=fleet,
        gate=gate,
        groups=groups,
        hooks=_hooks(config, references, notifier),
        notifier=notifier,
        stopping=stopping,
        references=references,
        holder=_holder(),
        patience=patience,
    )


def _hooks(config: Config, references: References, notifier: Notifier | None) -> ConfiguredHooks:
    return ConfiguredHooks(
        tuple(
            Hook(
                on=HookEvent(table.on),
                targets=table.targets,
                timeout=table.timeout.total_seconds(),
                call=table.call,
                secret=partial(references.read, table.secret, "hook.secret")
                if table.secret is not None
                else None,
                clock=SystemClock(),
                notify=notifier.send if notifier is not None else None,
            )
            for table in config.hooks
        )
    )


def _notifier(config: Config, references: References) -> Notifier | None:
    table = config.notify
    if table is None:
        return None
    return Notifier(lambda: [references.read(each, "notify.to") for each in table.to])


def _holder() -> str:
    """Return a unique name for this process."""
    host = re.sub(r"[^A-Za-z0-9.-]", "-", socket.gethostname())[:63] or "host"
    return f"{host}-{os.getpid()}-{secrets.token_hex(4)}"


def _audit(
    config: Config,
    clock: Clock,
    output: BinaryIO | None,
    emergency: Callable[[AuditUnavailable], None] | None,
    patience: Patience,
) -> AuditSink:
    from rotator.adapters.audit import EmergencyAuditTrail, FileAuditTrail, StreamAuditTrail

    if config.audit.path is None:
        stream = output or sys.stdout.buffer
        return StreamAuditTrail(stream, instance=config.instance, clock=clock)
    if emergency is not None:
        return EmergencyAuditTrail(
            config.audit.path,
            instance=config.instance,
            clock=clock,
            stream=sys.stderr.buffer,
            tell=emergency,
            patience=patience,
        )
    return FileAuditTrail(config.audit.path, instance=config.instance, clock=clock)
