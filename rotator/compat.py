"""Names that a release exported in ``__all__``, and that have since been moved or renamed.

A package keeps its released names importable with ``__getattr__ = released_names(__name__)``.
The target module is imported on first use, so that the aliases add nothing to start-up time.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any

ALIASES: Mapping[str, Mapping[str, str]] = {
    "rotator.adapters.logs": {
        "log_context": "rotator.adapters.logs.format.log_context",
    },
    "rotator.adapters.logs.lines": {
        "log_context": "rotator.adapters.logs.format.log_context",
        "rendering": "rotator.adapters.logs.format.rendering",
    },
    "rotator.adapters.vault": {
        "Listing": "rotator.adapters.vault.search.Listing",
        "TokenFacts": "rotator.adapters.vault.client.TokenFacts",
    },
    "rotator.config": {
        "AuditConfig": "rotator.config.schema.AuditConfig",
        "DaemonConfig": "rotator.config.schema.DaemonConfig",
        "Listen": "rotator.config.schema.Listen",
        "LogConfig": "rotator.config.schema.LogConfig",
        "NotifyConfig": "rotator.config.schema.NotifyConfig",
        "OpenRouterConfig": "rotator.config.schema.OpenRouterConfig",
        "VaultConfig": "rotator.config.schema.VaultConfig",
    },
    "rotator.daemon": {
        "Daemon": "rotator.daemon.loop.Daemon",
        "Notifications": "rotator.daemon.notifications.Notifications",
        "Passes": "rotator.daemon.once.Passes",
        "Signals": "rotator.daemon.supervisor.Signals",
        "State": "rotator.daemon.controller.state.State",
        "ask_people": "rotator.daemon.notifications.ask_people",
        "run_once": "rotator.daemon.once.run_once",
        "supervise": "rotator.daemon.supervisor.supervise",
        "tell_people": "rotator.daemon.notifications.tell_people",
    },
    "rotator.engine.commands": {
        "Outcome": "rotator.core.model.outcome.Outcome",
        "UnknownKey": "rotator.engine.operations.key_prefix.UnknownKey",
        "Verdict": "rotator.core.model.outcome.Verdict",
        "hurried": "rotator.engine.operations.emergency.hurried",
        "whole_hash": "rotator.engine.operations.key_prefix.whole_hash",
        "why_of": "rotator.engine.operations.outcome.why_of",
    },
    "rotator.web": {
        "AuditRecorder": "rotator.web.audit_recorder.AuditRecorder",
        "serve": "rotator.web.server.serve",
    },
    "rotator.wiring": {
        "ManagementKey": "rotator.wiring.credentials.ManagementKey",
        "NoAudit": "rotator.wiring.runtime.NoAudit",
        "REREAD_AFTER": "rotator.wiring.credentials.REREAD_AFTER",
        "References": "rotator.config.secrets.References",
        "WITHOUT_PROVIDER": "rotator.wiring.credentials.WITHOUT_PROVIDER",
        "issuer_with": "rotator.wiring.standalone.issuer_with",
    },
}
"""For each module, the released name and the current location of what it names."""


def released_names(module: str) -> Callable[[str], Any]:
    """Return the ``__getattr__`` function that resolves the aliases of a module."""
    aliases = ALIASES[module]

    def resolve_alias(name: str) -> Any:
        if name not in aliases:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        location, _, attribute = aliases[name].rpartition(".")
        return getattr(import_module(location), attribute)

    return resolve_alias
