"""Delivery of a target's served key to its application (`rotator deliver`)."""

from __future__ import annotations

from datetime import timedelta

from rotator.config import Config
from rotator.engine.operations.deliver import deliver_key
from rotator.services.connection import Caller
from rotator.services.operation_runner import OperationResults, run_operations
from rotator.wiring.mode import Mode


def deliver_target(
    config: Config, name: str, timeout: timedelta | None, caller: Caller
) -> OperationResults:
    """Write a target's served key to its files and run its hooks again, without a rotation.

    `timeout` is how long to wait for other processes and for the store, or None for the default.

    Raises:
        InvalidRequestError, ServiceError, AuditUnavailableError: as `run_operations`.
    """
    return run_operations(
        config, caller, Mode.DELIVER, [name], deliver_key, timeout=timeout, notify_daemons=True
    )
