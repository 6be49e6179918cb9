"""Operations on a target's old keys (`rotator rollback`, `rotator retire`)."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from functools import partial

from rotator.config import Config
from rotator.engine.operations.retire import retire_keys
from rotator.engine.operations.rollback import roll_back_key
from rotator.services.connection import Caller
from rotator.services.operation_runner import OperationResults, run_operations
from rotator.wiring.mode import Mode


@dataclass(frozen=True, slots=True)
class OldKeyRequest:
    """Selects old keys of one target.

    Attributes:
        name: the target's name.
        key_prefix: the start of one key's hash, or None for the operation's default.
        timeout: how long to try, or None for the default.
    """

    name: str
    key_prefix: str | None = None
    timeout: timedelta | None = None


def roll_back_target(config: Config, request: OldKeyRequest, caller: Caller) -> OperationResults:
    """Serve an old key again, by default the most recently served one, and return the outcome.

    Raises:
        InvalidRequestError, ServiceError, AuditUnavailableError: as `run_operations`.
    """
    operate = partial(roll_back_key, prefix=request.key_prefix)
    return run_operations(
        config, caller, Mode.ROLLBACK, [request.name], operate, timeout=request.timeout
    )


def retire_old_keys(config: Config, request: OldKeyRequest, caller: Caller) -> OperationResults:
    """Disable the selected old key, or else all old keys, immediately, and return the outcome.

    Raises:
        InvalidRequestError, ServiceError, AuditUnavailableError: as `run_operations`.
    """
    operate = partial(retire_keys, prefix=request.key_prefix)
    return run_operations(
        config, caller, Mode.RETIRE, [request.name], operate, timeout=request.timeout
    )
