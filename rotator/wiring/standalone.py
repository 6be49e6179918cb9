"""What can be opened without a configuration, by a person's own credentials."""

from __future__ import annotations

import sys
from datetime import timedelta
from typing import Any, NoReturn

from rotator.adapters.audit import StreamAuditTrail
from rotator.adapters.clock import SystemClock
from rotator.adapters.openrouter import OpenRouterIssuer, OpenRouterSettings
from rotator.core.model.snapshot import Identity, Settings
from rotator.engine.context import Context
from rotator.engine.rate_limiter import Gate
from rotator.errors import Refused
from rotator.ports import KeyIssuer
from rotator.secret import Secret
from rotator.wiring.runtime import draw

_INSTANCE = "none"
_WRITES_PER_MINUTE = 60


def issuer_with(key: Secret, base_url: str) -> OpenRouterIssuer:
    return OpenRouterIssuer(OpenRouterSettings(base_url=base_url), lambda: key, SystemClock())


class _NoVault:
    def read(self, *given: Any, **_: Any) -> NoReturn:
        raise Refused("vault", f"read {given[0]}", "there is no configuration that names one")

    metadata = write = names = read


def bare_context(issuer: KeyIssuer) -> Context:
    """Return the ports for switching keys off, without Vault. The audit trail is on standard output."""
    clock, vault = SystemClock(), _NoVault()
    return Context(
        clock=clock,
        issuer=issuer,
        secrets=vault,
        ledgers=vault,
        audit=StreamAuditTrail(sys.stdout.buffer, instance=_INSTANCE, clock=clock),
        identity=Identity(_INSTANCE, "", _INSTANCE),
        settings=Settings(timedelta(minutes=5), timedelta(), 0),
        gate=Gate(clock, _WRITES_PER_MINUTE, lambda: False, None),
        draw=draw,
    )
