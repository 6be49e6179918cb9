"""Sends a test notification to the configured destinations."""

from __future__ import annotations

from dataclasses import dataclass

from rotator.config import Config
from rotator.services.connection import Caller, open_runtime
from rotator.services.errors import InvalidRequestError
from rotator.wiring.mode import Mode

_TEST_MESSAGE = "This is a test. rotator sends a message here when something needs attention."


@dataclass(frozen=True, slots=True)
class NotificationTestResult:
    """The result of a test that reached at least one destination.

    Attributes:
        destinations: the number of configured destinations.
        failures: which destinations were not reached and why, or "" if all were.
    """

    destinations: int
    failures: str


def send_test_notification(config: Config, caller: Caller) -> NotificationTestResult:
    """Send one notification to every destination, and return their number and any failures.

    Raises:
        InvalidRequestError: notifications are not configured.
        ServiceError: no destination was reached.
    """
    if config.notify is None:
        raise InvalidRequestError(
            f"{config.source} has no [notify] section: see `rotator docs monitoring`"
        )
    with open_runtime(config, Mode.READ_STORE, caller) as runtime:
        assert runtime.notifier is not None  # because [notify] is configured
        failures = runtime.notifier.send(f"rotator {config.instance}", _TEST_MESSAGE)
    return NotificationTestResult(len(config.notify.to), failures)
