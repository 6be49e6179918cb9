"""Wiring for commands that need only OpenRouter: `selftest`, and those without a configuration."""

import os
import sys
from contextlib import closing
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from rotator.adapters.audit import StreamAuditTrail
from rotator.adapters.clock import SystemClock
from rotator.adapters.openrouter import OpenRouterIssuer, OpenRouterSettings
from rotator.config import Config, SecretResolver
from rotator.core.model.snapshot import PlannerSettings, ProcessIdentity
from rotator.engine.context import Context
from rotator.engine.rate_limiter import RateLimiter
from rotator.errors import STORE, RejectedError
from rotator.network.failures import OPTION_ADVICE
from rotator.ports import KeyIssuer
from rotator.secret import Secret
from rotator.wiring.credentials import resolve_proxy_url
from rotator.wiring.mode import Mode
from rotator.wiring.runtime import create_runtime, new_id

_PLACEHOLDER_INSTANCE = "none"
_WRITES_PER_MINUTE = 60


def build_standalone_settings(
    base_url: str, proxy: Secret | None = None, ca_cert: Path | None = None
) -> OpenRouterSettings:
    """Return connection settings whose errors name the command's options instead of settings."""
    return OpenRouterSettings(
        base_url=base_url,
        proxy=lambda: proxy.reveal() if proxy is not None else None,
        ca_cert=ca_cert,
        advice=OPTION_ADVICE,
    )


def create_standalone_issuer(
    key: Secret, base_url: str, proxy: Secret | None = None, ca_cert: Path | None = None
) -> OpenRouterIssuer:
    """Return an OpenRouter client that authenticates with the given management key."""
    settings = build_standalone_settings(base_url, proxy, ca_cert)
    return OpenRouterIssuer(settings, lambda: key, SystemClock())


class _UnconfiguredStore:
    """Stands in for both the secret store and the ledger store, and rejects every call."""

    def read(self, *args: Any, **_: Any) -> NoReturn:
        """Raise `RejectedError`. The store's other methods are aliases of this one."""
        raise RejectedError(
            STORE, f"read {args[0]}", "no store is available without a configuration file"
        )

    metadata = write = names = read


def create_standalone_context(issuer: KeyIssuer) -> Context:
    """Return a context for disabling keys without a store. Audit events go to standard output."""
    clock = SystemClock()
    store = _UnconfiguredStore()
    return Context(
        clock=clock,
        issuer=issuer,
        secrets=store,
        ledgers=store,
        audit=StreamAuditTrail(sys.stdout.buffer, instance=_PLACEHOLDER_INSTANCE, clock=clock),
        identity=ProcessIdentity(_PLACEHOLDER_INSTANCE, "", _PLACEHOLDER_INSTANCE),
        settings=PlannerSettings(timedelta(minutes=5), timedelta(), 0),
        rate_limiter=RateLimiter(clock, _WRITES_PER_MINUTE, lambda: False, None),
        new_id=new_id,
    )


def load_openrouter_access(config: Config) -> tuple[OpenRouterSettings, Secret]:
    """Return the OpenRouter connection settings and the management key, for `rotator selftest`.

    That command needs neither ledgers nor an audit trail. The key is read only once, so that
    deleting the test keys never depends on Vault.

    Raises:
        ConfigurationError, ServiceError: the management key cannot be read.
    """
    table = config.openrouter
    resolver = SecretResolver(os.environ)
    settings = OpenRouterSettings(
        base_url=table.base_url,
        timeout=table.timeout,
        proxy=partial(resolve_proxy_url, table.proxy, resolver, "openrouter.proxy"),
        ca_cert=table.ca_cert,
    )
    setting = "openrouter.management_key"
    if table.management_key.vault is None:
        return settings, resolver.read(table.management_key, setting)
    with closing(create_runtime(config, mode=Mode.READ_ACCOUNT)) as runtime:
        return settings, runtime.secret_resolver.read(table.management_key, setting)
