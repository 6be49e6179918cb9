"""Another configuration for a running daemon: taken as a whole, or not at all."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

from rotator.config import Config
from rotator.daemon.controller.state import DaemonState
from rotator.daemon.controller.target_registry import TargetSetDiff
from rotator.engine.storage.audit import append_audit_event
from rotator.errors import AuditUnavailableError, ConfigurationError
from rotator.events import Phase, ProcessReload, Result
from rotator.wiring import new_id

_log = logging.getLogger(__name__)

_NON_RELOADABLE_TABLES = ("openrouter", "vault", "http", "audit")
_MAX_ERROR_CHARS = 1000


def reload_config(
    state: DaemonState, load: Callable[[], Config], follow: Callable[[], TargetSetDiff]
) -> bool:
    """Read the configuration file again, and follow it if it is valid.

    Args:
        state: takes the new configuration, or why it was refused.
        load: reads the file; raises ConfigurationError.
        follow: takes the targets of the new configuration, and returns how they differ.

    Returns:
        Whether another configuration is in force now.
    """
    old = state.config
    try:
        new = load()
    except ConfigurationError as error:
        _reject_reload(state, error.problems)
        return False
    except Exception as error:  # noqa: BLE001 - the status must not say that all is well
        _log.error("%s while reading the configuration", type(error).__name__, exc_info=True)
        _reject_reload(state, (f"a defect of rotator: {type(error).__name__}",))
        return False
    if new.sha256 == old.sha256:
        told = (
            "nothing has changed in %s. Did you change it? In a container, mount its folder: a file"
            " that is mounted alone stays the old one until a restart"
        )
        _log.warning(told, old.source)
        state.reload_error = None
        return False
    if fixed := find_non_reloadable_changes(old, new):
        problems = tuple(f"a change of {name} needs a restart" for name in fixed)
        _reject_reload(state, problems, new)
        return False
    state.config, state.config_at, state.reload_error = new, state.clock.now(), None
    changes = follow()
    for warning in new.warnings:
        _log.warning("%s", warning)
    _log.warning("configuration reloaded: %s", changes)
    _audit_reload(state, Result.DONE, new.sha256, None)
    return True


def find_non_reloadable_changes(old: Config, new: Config) -> tuple[str, ...]:
    """Return the settings that differ and cannot change in a running process."""
    found = ["instance"] if old.instance != new.instance else []
    found += ["hook"] if old.hooks != new.hooks else []
    found += ["notify"] if old.notify != new.notify else []
    for name in _NON_RELOADABLE_TABLES:
        before, after = getattr(old, name), getattr(new, name)
        if before is None or after is None:
            found += [name] if before is not after else []
        else:
            settings = type(before).model_fields
            found += [f"{name}.{s}" for s in settings if getattr(before, s) != getattr(after, s)]
    if old.daemon.workers != new.daemon.workers:
        found.append("daemon.workers")
    return tuple(found)


def _reject_reload(
    state: DaemonState, problems: tuple[str, ...], new: Config | None = None
) -> None:
    """Keep the old configuration and say why, once for each cause."""
    told = "; ".join(problems).encode(errors="backslashreplace").decode()
    if len(told) > _MAX_ERROR_CHARS:
        told = told[: _MAX_ERROR_CHARS - 1] + "\N{HORIZONTAL ELLIPSIS}"
    if told == state.reload_error:
        _log.error("the configuration file is still not valid, for the same reasons")
        return
    state.reload_error = told
    for problem in problems:
        _log.error("the configuration stays as it was: %s", problem)
    _audit_reload(state, Result.FAILED, new.sha256 if new is not None else None, told)


def _audit_reload(
    state: DaemonState, result: Result, sha256: str | None, error: str | None
) -> None:
    if state.context is None:
        return  # the start will say which configuration is in force
    event = ProcessReload(
        phase=Phase.OUTCOME,
        op=f"{new_id()}/reload",
        result=result,
        holder=state.holder,
        config_sha256=sha256,
        error=error,
    )
    with suppress(
        AuditUnavailableError
    ):  # that is logged, and the next change will not be made either
        append_audit_event(state.context, event)
