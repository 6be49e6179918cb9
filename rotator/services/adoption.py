"""Adoption of one target's key, or of all keys of the instance (`rotator adopt`)."""

from __future__ import annotations

import os
from dataclasses import dataclass
from datetime import timedelta

from rotator.config import Config
from rotator.engine.installation import adopt_all_keys
from rotator.engine.operations.adopt import adopt_key
from rotator.engine.storage.audit import audit_command
from rotator.services.connection import Caller, current_operator, open_runtime
from rotator.services.operation_runner import OperationResults, run_operations
from rotator.wiring.mode import Mode


@dataclass(frozen=True, slots=True)
class AdoptionRequest:
    """The target whose key is to be adopted, and how long to try (None for the default)."""

    name: str
    timeout: timedelta | None = None


def adopt_target(config: Config, request: AdoptionRequest, caller: Caller) -> OperationResults:
    """Start to manage a target's served key without replacing it, and return the outcome.

    Raises:
        InvalidRequestError, ServiceError, AuditUnavailableError: as `run_operations`.
    """
    return run_operations(
        config,
        caller,
        Mode.ADOPT,
        [request.name],
        adopt_key,
        timeout=request.timeout,
        notify_daemons=True,
    )


def adopt_instance_keys(config: Config, caller: Caller) -> str:
    """Make this installation the owner of all keys of the instance, and return its id.

    This is for a restored or moved Vault, whose ledgers do not know the account's newer keys.

    Raises:
        ServiceError, AuditUnavailableError: the decision could not be recorded.
    """
    if config.store is not None and not os.path.lexists(config.store.path):
        from rotator.services.init.embedded import write_secrets  # not needed with Vault

        # The audit trail, which is opened first, is usually in the lost directory.
        write_secrets(config.store.path, {}, caller.warn)
    with open_runtime(config, Mode.ADOPT, caller) as runtime:
        # Skip the ownership check, which would fail in exactly the situation that this resolves.
        context = runtime.context(asks=False)
        runtime.audit_start(context)
        audit_command(context, "adopt", None, current_operator(), "--all")
        return adopt_all_keys(context, runtime.installation_config()).id
