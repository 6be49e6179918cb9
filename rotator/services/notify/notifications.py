"""Adds a destination of notifications, and tests the configured destinations."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from rotator.adapters.notify import find_url_problem, send_to_url
from rotator.config import Config, SecretResolver
from rotator.core.model.alerts import NotificationType
from rotator.engine.storage.liveness import read_last_run
from rotator.errors import ConfigurationError, RotatorError
from rotator.secret import Secret
from rotator.services.common.config_file import find_write_obstacle
from rotator.services.common.connection import Caller, open_runtime
from rotator.services.common.errors import ChangeRefusedError, InvalidRequestError
from rotator.services.schedule import lookup
from rotator.services.schedule.secret_files import (
    SecretEdit,
    ensure_applicable,
    ensure_storable_url,
    save_tentatively,
)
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
            f"{config.source} has no [notify] section: run `rotator notify add`, or see "
            "`rotator docs monitoring`"
        )
    with open_runtime(config, Mode.READ_STORE, caller) as runtime:
        if runtime.notifier is None:
            raise InvalidRequestError(
                f"{config.source} has no destination in `notify.to`: run `rotator notify add`"
            )
        failures = runtime.notifier.send(
            f"rotator {config.instance}", _TEST_MESSAGE, notify_type=NotificationType.WARNING
        )
    return NotificationTestResult(len(config.notify.to), failures)


def add_destination(
    config: Config, read_url: Callable[[], Secret], confirm: Callable[[SecretEdit], None]
) -> SecretEdit | None:
    """Send a test notification to a URL, and add the URL to `notify.to` if that succeeds.

    Args:
        confirm: shows the change, and raises an error if the operator declines.

    Returns:
        The change, or None if the URL is a destination already. It is tested in both cases.

    Raises:
        ConfigurationError: the URL is invalid, or the configuration cannot be changed.
        RotatorError: the test failed, or a file cannot be written. Nothing was changed.
    """
    if lookup.is_run_by_wrapper(os.environ) or lookup.is_hardened_config(
        lookup.resolve_config(config.source), lookup.detect_host()
    ):
        raise ChangeRefusedError(
            "the hardened service cannot read a user's private file: store the URL as a "
            "credential, and name that in `notify.to`; see `rotator docs install-systemd`"
        )
    url = read_url()
    ensure_storable_url(url)
    if problem := find_url_problem(url):
        raise ChangeRefusedError(problem)
    if _is_configured(url, config):
        _send_test(url, config)
        return None
    if obstacle := find_write_obstacle(config.source):
        raise ChangeRefusedError(
            obstacle.cause,
            "store the URL as a secret, name that secret in `notify.to` in the configuration's "
            "source, apply the edit, and restart the daemon; see `rotator docs monitoring`",
        )
    edit = SecretEdit(config.source, ("notify", "to"), "notify-url", url, is_list=True)
    ensure_applicable(edit, config)
    confirm(edit)
    _send_test(url, config)
    with save_tentatively(edit):
        return edit


def _send_test(url: Secret, config: Config) -> None:
    if failure := send_to_url(url, f"rotator {config.instance}", _TEST_MESSAGE):
        raise RotatorError(f"the test notification failed, so nothing was changed: {failure}")


def _is_configured(url: Secret, config: Config) -> bool:
    """Return whether a file in `notify.to` has the URL. A scheduled run would lack a variable."""
    for source in config.notify.to if config.notify else ():
        with suppress(ConfigurationError):
            if source.file and SecretResolver({}).read(source, "").sha256() == url.sha256():
                return True
    return False


def may_daemon_be_running(config: Config, caller: Caller) -> bool:
    """Return False only if the store shows that no daemon runs. A daemon reads ``[notify]`` once."""
    with suppress(RotatorError), open_runtime(config, Mode.READ_STORE, caller) as runtime:
        if (record := read_last_run(runtime.ledgers, config.rules)) is not None:
            last_run, _ = record
            return last_run is not None and last_run.is_daemon_running(runtime.clock.now())
    return True
