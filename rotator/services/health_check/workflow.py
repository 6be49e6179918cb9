"""Runs the offline and the online checks. Changes nothing."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from rotator.config import Config
from rotator.core.formatting import pluralize
from rotator.services.connection import Caller, open_runtime
from rotator.services.health_check.connectivity import run_online_checks
from rotator.services.health_check.result import CheckResult
from rotator.services.selection import validate_target_names
from rotator.wiring.mode import Mode


@dataclass(frozen=True, slots=True)
class HealthCheckRequest:
    """The scope of a health check.

    Attributes:
        names: the targets whose served keys are tested individually.
        offline: whether to check only the configuration, without opening a connection.
    """

    names: Collection[str] = ()
    offline: bool = False


def check_health(config: Config, request: HealthCheckRequest, caller: Caller) -> list[CheckResult]:
    """Return the result of each check, in the order in which they ran.

    A check is left out if one that it depends on has failed. With `offline`, only the
    configuration's summary and warnings are returned.

    Raises:
        InvalidRequestError: a name is not that of a target or a customer.
    """
    validate_target_names(config, request.names)
    results = _check_configuration(config)
    if not request.offline:
        with open_runtime(config, Mode.CHECK, caller) as runtime:
            results += run_online_checks(runtime, request.names, caller.warn)
    return results


def _check_configuration(config: Config) -> list[CheckResult]:
    """Return a summary of the configuration, followed by its warnings."""
    summary = f"{config.source}: {pluralize(len(config.targets), 'target')}"
    if config.groups:
        summary += f" and {pluralize(len(config.groups), 'group')}"
    warnings = (CheckResult("configuration", True, text, warning=True) for text in config.warnings)
    return [CheckResult("configuration", True, summary), *warnings]
