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
from rotator.config import Config, SecretResolver
from rotator.core.keys.installation import Installation, InstallationConfig, create_installation
from rotator.core.ledger.model import AuditHead
from rotator.core.model.snapshot import PlannerSettings, ProcessIdentity
from rotator.core.target import HookEvent, Target
from rotator.engine.context import Context
from rotator.engine.customers.registry import CustomerRegistry
from rotator.engine.fleet import Fleet
from rotator.engine.installation import (
    PLACEHOLDER_INSTALLATION,
    open_installation,
    preview_installation,
)
from rotator.engine.observation.copied_ledgers import CopiedLedgerStore
from rotator.engine.observation.key_listing import AccountListing
from rotator.engine.rate_limiter import RateLimiter
from rotator.engine.storage.audit import append_audit_event
from rotator.engine.storage.write_quota import MIN_WRITES_TO_SYNC, sync_write_count
from rotator.errors import AuditUnavailableError, OperatorActionRequiredError, ServiceError
from rotator.ports import AuditSink, Clock, LedgerStore, UnsettledIntent
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS, WaitBudget
from rotator.wiring.credentials import (
    ManagementKeyProvider,
    build_vault_login,
    resolve_proxy_url,
    validate_credential_sources,
)

if TYPE_CHECKING:
    from rotator.events import Event

READ_ONLY_COMMANDS = frozenset({"plan", "status", "check", "keys", "spend"})
"""Commands that change nothing, and so need no audit trail."""


def new_id() -> str:
    """Return 16 random hex digits."""
    return secrets.token_hex(8)


class ReadOnlyAuditSink:
    """The audit trail of a command that changes nothing."""

    def append(self, event: Event) -> str:
        raise AuditUnavailableError(f"a command that changes nothing cannot record {event.name}")

    def head(self) -> AuditHead:
        return AuditHead("", "0" * 64)

    def check(self) -> None:
        raise AuditUnavailableError("a command that changes nothing has none")

    def unsettled(self) -> tuple[UnsettledIntent, ...]:
        return ()


def build_planner_settings(config: Config, targets: int) -> PlannerSettings:
    """Return the settings that decisions depend on, for as many targets."""
    daemon = config.daemon
    return PlannerSettings(
        claim_timeout=daemon.claim_timeout,
        adopt_over=daemon.adopt_over,
        max_dead=daemon.max_dead.get_max_affected(targets),
        resync=daemon.resync,
    )


def _run_in_parallel(
    threads: int, work: Callable[[Target], None], targets: Iterable[Target], seconds: float | None
) -> None:
    pool = ThreadPoolExecutor(threads, thread_name_prefix="look")
    try:
        wait([pool.submit(work, target) for target in targets], timeout=seconds)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


@dataclass(frozen=True, slots=True)
class Runtime:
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
    rate_limiter: RateLimiter
    customers: CustomerRegistry
    hooks: ConfiguredHooks
    notifier: Notifier | None
    stopping: Callable[[], bool]
    secret_resolver: SecretResolver
    holder: str
    wait_budget: WaitBudget = field(default_factory=WaitBudget)
    started_contexts: list[Context] = field(default_factory=list)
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
        if self.mode in READ_ONLY_COMMANDS:
            found, question = preview_installation(self.ledgers, self.installation_config())
            return replace(self._build_context(found), operator_question=question)
        return self._build_context(self._open_installation() if asks else PLACEHOLDER_INSTALLATION)

    def _open_installation(self) -> Installation:
        runs = self.mode.startswith("run")
        return open_installation(
            self._build_context(PLACEHOLDER_INSTALLATION),
            self.installation_config(),
            may_write_name=runs,
        )

    def identity(self) -> ProcessIdentity:
        """Return who is acting, as Vault says now.

        Raises:
            Undecided, ServiceError: as `context`.
        """
        return self._build_identity(self._open_installation())

    def question(self, context: Context, account: AccountListing | None) -> str | None:
        """Return what only a person can answer before any key is changed, or None.

        Args:
            account: a listing of its keys, if one was made.
        """
        if account is not None and context.identity.installation == PLACEHOLDER_INSTALLATION.id:
            try:
                create_installation(
                    self.installation_config(),
                    account.keys.values(),
                    account.started_at,
                    PLACEHOLDER_INSTALLATION.id,
                )
            except OperatorActionRequiredError as undecided:
                return str(undecided)
        return context.operator_question

    def installation_config(self) -> InstallationConfig:
        """Return what the configuration says of the installation."""
        config = self.config
        keys = (*(each.key for each in config.targets), *(each.key for each in config.groups))
        named = frozenset(key.workspace_id for key in keys if key.workspace_id is not None)
        return InstallationConfig(config.instance, config.vault.copy_of, config.vault.state, named)

    def _build_context(self, installation: Installation) -> Context:
        """Return the ports and the shared state for an installation."""
        ledgers: LedgerStore = self.ledgers
        if installation.copied_from is not None:
            ledgers = CopiedLedgerStore(ledgers, installation.id)
        context = Context(
            clock=self.clock,
            issuer=self.issuer,
            secrets=self.secrets,
            ledgers=ledgers,
            audit=self.audit,
            identity=self._build_identity(installation),
            settings=build_planner_settings(self.config, len(self.config.targets)),
            rate_limiter=self.rate_limiter,
            new_id=new_id,
            is_stopping=self.stopping,
            hooks=self.hooks,
            run_in_parallel=partial(_run_in_parallel, self.config.daemon.workers),
            fleet=self.fleet,
            wait_budget=self.wait_budget,
        )
        return replace(context, refresh_target=partial(self.customers.refresh_target, context))

    def _build_identity(self, installation: Installation) -> ProcessIdentity:
        return ProcessIdentity(
            installation.instance or self.config.instance,
            installation.id,
            self.holder,
            installation.copied_from,
            installation.adopted_until,
        )

    def load_targets(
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
            self.customers.sync(context)
        except ServiceError as error:
            if tell is None:
                raise
            tell(f"left out the customers of a group: {error}")
        targets = (*self.config.targets, *self.customers.targets())
        self.fleet.configure(
            targets, complete=not self.config.ignored and self.customers.is_fully_loaded()
        )
        return replace(context, settings=build_planner_settings(self.config, len(targets))), targets

    def audit_start(self, context: Context) -> None:
        """Write into the audit trail that this process started."""
        from rotator.events import Phase, ProcessStart, Result

        event = ProcessStart(
            phase=Phase.OUTCOME,
            op=f"{new_id()}/start",
            result=Result.DONE,
            version=__version__,
            holder=self.holder,
            mode=self.mode,
            config_sha256=self.config.sha256,
        )
        append_audit_event(context, event)
        self.started_contexts.append(context)

    def audit_stop(self, context: Context) -> None:
        """Write into the audit trail that this process stops."""
        from rotator.events import Phase, ProcessStop, Result

        self.started_contexts.clear()
        if context.rate_limiter.unsynced_writes()[1] >= MIN_WRITES_TO_SYNC:
            sync_write_count(context)
        op = f"{new_id()}/stop"
        append_audit_event(
            context,
            ProcessStop(phase=Phase.OUTCOME, op=op, result=Result.DONE, holder=self.holder),
        )

    def close(self) -> None:
        self.issuer.close()
        self.vault.close()
        if hasattr(self.audit, "close"):  # a file
            self.audit.close()


def create_runtime(
    config: Config,
    *,
    mode: str,
    stopping: Callable[[], bool] = lambda: False,
    clock: Clock | None = None,
    output: BinaryIO | None = None,
    emergency: Callable[[AuditUnavailableError], None] | None = None,
) -> Runtime:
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
    patience = WaitBudget(clock.monotonic, EMERGENCY_WAIT_SECONDS if emergency is not None else inf)
    fleet = Fleet.for_targets(config.targets, complete=not config.ignored)
    allowed = config.openrouter
    gate = RateLimiter(clock, allowed.writes_per_minute, stopping, allowed.writes_per_day)
    groups = CustomerRegistry(config.groups, writable=mode not in READ_ONLY_COMMANDS)
    own = SecretResolver(os.environ)  # what is needed to reach Vault does not come from there
    vault = VaultClient(
        VaultSettings(
            address=config.vault.address,
            namespace=config.vault.namespace,
            ca_cert=config.vault.ca_cert,
            client_cert=config.vault.client_cert,
            client_key=config.vault.client_key,
            tls_server_name=config.vault.tls_server_name,
            proxy=partial(resolve_proxy_url, config.vault.proxy, own, "vault.proxy"),
            timeout=config.vault.timeout,
        ),
        build_vault_login(config, own),
        clock,
        threads=config.daemon.workers + 4,  # the start's, the resync's, a reload's
        patience=patience,
    )
    store = VaultSecretStore(vault)
    references = SecretResolver(
        os.environ, lambda where: store.read_reference(where.path, where.field)
    )
    if mode != "check":
        validate_credential_sources(config, references, mode)
    issuer = OpenRouterIssuer(
        OpenRouterSettings(
            base_url=config.openrouter.base_url,
            timeout=config.openrouter.timeout,
            proxy=partial(resolve_proxy_url, config.openrouter.proxy, own, "openrouter.proxy"),
            ca_cert=config.openrouter.ca_cert,
        ),
        ManagementKeyProvider(config.openrouter.management_key, references, gate, clock),
        clock,
    )
    notifier = _build_notifier(config, references)
    return Runtime(
        config=config,
        mode=mode,
        clock=clock,
        vault=vault,
        secrets=store,
        ledgers=VaultLedgerStore(vault, config.vault.state),
        issuer=issuer,
        audit=ReadOnlyAuditSink()
        if mode in READ_ONLY_COMMANDS
        else _open_audit_trail(config, clock, output, emergency, patience),
        fleet=fleet,
        rate_limiter=gate,
        customers=groups,
        hooks=_build_hooks(config, references, notifier),
        notifier=notifier,
        stopping=stopping,
        secret_resolver=references,
        holder=_new_holder_name(),
        wait_budget=patience,
    )


def _build_hooks(
    config: Config, references: SecretResolver, notifier: Notifier | None
) -> ConfiguredHooks:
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


def _build_notifier(config: Config, references: SecretResolver) -> Notifier | None:
    table = config.notify
    if table is None:
        return None
    return Notifier(lambda: [references.read(each, "notify.to") for each in table.to])


def _new_holder_name() -> str:
    """Return a unique name for this process."""
    host = re.sub(r"[^A-Za-z0-9.-]", "-", socket.gethostname())[:63] or "host"
    return f"{host}-{os.getpid()}-{secrets.token_hex(4)}"


def _open_audit_trail(
    config: Config,
    clock: Clock,
    output: BinaryIO | None,
    emergency: Callable[[AuditUnavailableError], None] | None,
    patience: WaitBudget,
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
