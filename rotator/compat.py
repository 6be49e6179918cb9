"""Aliases for names that a release exported in ``__all__`` and that were later moved or renamed.

A package keeps its released names importable with ``__getattr__ = released_names(__name__)``. The
target module is imported on first use, so that the aliases add nothing to startup time. A module
that had ``__all__`` in 0.4.1 also adds its aliases to ``__all__``, for star imports.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from operator import attrgetter
from typing import Any

ALIASES: Mapping[str, Mapping[str, str]] = {
    "rotator.adapters.logs": {
        "Format": "rotator.adapters.logs.LogFormat",
        "log_context": "rotator.adapters.logs.format.log_context",
    },
    "rotator.adapters.logs.lines": {
        "log_context": "rotator.adapters.logs.format.log_context",
        "rendering": "rotator.adapters.logs.format.create_formatter",
    },
    "rotator.adapters.vault": {
        "AppRoleAuth": "rotator.wiring.compat.AppRoleAuth",
        "CertAuth": "rotator.wiring.compat.CertAuth",
        "Grant": "rotator.wiring.compat.Grant",
        "JwtAuth": "rotator.wiring.compat.JwtAuth",
        "Listing": "rotator.adapters.vault.search.SecretListing",
        "Login": "rotator.adapters.vault.login.LoginMethod",
        "PER_SECOND": "rotator.adapters.vault.search.MAX_REQUESTS_PER_SECOND",
        "Place": "rotator.adapters.vault.client.MountedPath",
        "TokenAuth": "rotator.adapters.vault.login.TokenLogin",
        "TokenFacts": "rotator.adapters.vault.client.VaultTokenInfo",
        "Unwrapping": "rotator.adapters.vault.login.SecretIdUnwrapper",
        "as_meant": "rotator.adapters.vault.kv.strip_api_data_segment",
    },
    "rotator.config": {
        "AppRoleAuth": "rotator.config.schema.AppRoleAuth",
        "AuditConfig": "rotator.config.schema.AuditConfig",
        "Auth": "rotator.config.schema.VaultAuth",
        "CertAuth": "rotator.config.schema.CertAuth",
        "DaemonConfig": "rotator.config.schema.DaemonConfig",
        "JwtAuth": "rotator.config.schema.JwtAuth",
        "KubernetesAuth": "rotator.config.schema.KubernetesAuth",
        "Listen": "rotator.config.schema.ListenAddress",
        "LogConfig": "rotator.config.schema.LogConfig",
        "MaxDead": "rotator.core.target.SafetyThreshold",
        "NotifyConfig": "rotator.config.schema.NotifyConfig",
        "OpenRouterConfig": "rotator.config.schema.OpenRouterConfig",
        "References": "rotator.config.secrets.SecretResolver",
        "TokenAuth": "rotator.config.schema.TokenAuth",
        "VaultConfig": "rotator.config.schema.VaultConfig",
        "resolve": "rotator.wiring.compat.resolve",
        "stamp": "rotator.config.secrets._file_stamp",
    },
    "rotator.daemon": {
        "Daemon": "rotator.daemon.loop.Daemon",
        "Notifications": "rotator.daemon.notifications.NotificationLoop",
        "Passes": "rotator.daemon.once.RunResult",
        "Signals": "rotator.daemon.supervisor.SignalQueue",
        "State": "rotator.daemon.controller.state.DaemonState",
        "ask_people": "rotator.daemon.notifications.notify_operator_action_required",
        "run_once": "rotator.daemon.once.run_once",
        "supervise": "rotator.daemon.supervisor.supervise",
        "tell_people": "rotator.daemon.notifications.notify_run_result",
    },
    "rotator.engine.commands": {
        "Outcome": "rotator.core.model.outcome.Outcome",
        "UnknownKey": "rotator.engine.operations.operation.UnknownKeyError",
        "Verdict": "rotator.core.model.outcome.ResultCode",
        "hurried": "rotator.engine.operations.emergency.with_wait_budget",
        "whole_hash": "rotator.engine.operations.operation.resolve_key_prefix",
        "why_of": "rotator.engine.operations.outcome.describe_blocker",
    },
    "rotator.web": {
        "AuditRecorder": "rotator.web.audit_recorder.AuditRecorder",
        "Request": "rotator.web.app.WebRequest",
        "serve": "rotator.web.server.serve",
    },
    "rotator.wiring": {
        "ManagementKey": "rotator.wiring.credentials.ManagementKeyProvider",
        "NoAudit": "rotator.wiring.runtime.ReadOnlyAuditSink",
        "READ_ONLY": "rotator.wiring.mode.READ_ONLY_COMMANDS",
        "REREAD_AFTER": "rotator.wiring.credentials.MANAGEMENT_KEY_CACHE_SECONDS",
        "References": "rotator.config.secrets.SecretResolver",
        "Services": "rotator.wiring.runtime.Runtime",
        "WITHOUT_PROVIDER": "rotator.wiring.mode.COMMANDS_WITHOUT_OPENROUTER",
        "bare_issuer": "rotator.wiring.compat.bare_issuer",
        "connect": "rotator.wiring.runtime.create_runtime",
        "draw": "rotator.wiring.runtime.new_id",
        "issuer_with": "rotator.wiring.standalone.create_standalone_issuer",
        "limits_of": "rotator.wiring.compat.limits_of",
        "own_secrets": "rotator.wiring.credentials.credential_sources",
        "secrets_at_use": "rotator.wiring.credentials.on_demand_secret_sources",
        "settings_of": "rotator.wiring.runtime.build_planner_settings",
        "vault_with": "rotator.wiring.compat.vault_with",
    },
}
"""For each module, a map from each released name to the dotted path of the current object."""

MEMBER_ALIASES: Mapping[str, Mapping[str, str]] = {
    "rotator.core.target.SafetyThreshold": {"of": "get_max_affected"},
    "rotator.daemon.controller.state.DaemonState": {
        "hanging": "overdue_activities",
        "key_refused": "management_key_error",
        "notes": "roster_warnings",
        "obstacle": "startup_error",
        "progress": "watchdog",
        "runaways": "spend_anomalies",
        "table": "registry",
        "trouble": "unhealthy_reason",
        "used_at": "budget_usage_at",
        "uses": "budget_usage",
        "vault_away": "outage",
        "without_vault": "current_outage",
    },
    "rotator.engine.operations.operation.UnknownKeyError": {"told": "already_logged"},
    "rotator.wiring.compat.AppRoleAuth": {"wrapping": "unwrapper"},
    "rotator.wiring.compat.Grant": {"known": "is_ttl_known"},
    "rotator.wiring.runtime.Runtime": {
        "announce": "audit_start",
        "begun": "started_contexts",
        "gate": "rate_limiter",
        "groups": "customers",
        "patience": "wait_budget",
        "references": "secret_resolver",
        "say_goodbye": "audit_stop",
        "wanted": "installation_config",
        "with_members": "load_targets",
        "world": "context",
    },
}
"""For each exported class, a map from the released to the current name of each renamed member."""


def released_names(module: str) -> Callable[[str], Any]:
    """Return the ``__getattr__`` function that resolves the aliases of a module.

    Resolving an alias of a class in `MEMBER_ALIASES` also adds its released members to the class.
    """
    aliases = ALIASES[module]

    def resolve_alias(name: str) -> Any:
        if name not in aliases:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        # A program that uses a released name also expects the released members of the classes.
        for class_path in MEMBER_ALIASES.keys() & aliases.values():
            for released, current in MEMBER_ALIASES[class_path].items():
                setattr(_import(class_path), released, property(attrgetter(current)))
        return _import(aliases[name])

    return resolve_alias


def _import(path: str) -> Any:
    """Import and return the object at a dotted path such as ``package.module.name``."""
    module, _, name = path.rpartition(".")
    return getattr(import_module(module), name)
