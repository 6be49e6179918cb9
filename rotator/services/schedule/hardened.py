"""Recognizes the hardened systemd service, which has its own user and its own timer."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

from rotator.adapters.scheduler.model import Host
from rotator.adapters.scheduler.system import read_text
from rotator.adapters.scheduler.systemd import SYSTEM_UNIT_DIRECTORY

HARDENED_TIMER = "rotator-once.timer"

_HARDENED_SERVICES = ("rotator.service", "rotator-once.service")


def is_run_by_wrapper(environ: Mapping[str, str]) -> bool:
    """Return whether the command runs through the service's wrapper, of any release.

    systemd sets both variables because the wrapper asks for the service's directories.
    """
    names = ("STATE_DIRECTORY", "LOGS_DIRECTORY")
    return all(Path(environ.get(name, "")).name == "rotator" for name in names)


def is_hardened_config(config: Path, host: Host) -> bool:
    """Return whether an installed unit of the hardened service runs a configuration."""
    return any(
        Path(os.path.realpath(path)) == config
        for name in _HARDENED_SERVICES
        for path in re.findall(
            r"^ExecStart=.* --config (\S+)",
            read_text(host.root / SYSTEM_UNIT_DIRECTORY / name),
            re.MULTILINE,
        )
    )


def is_hardened_timer_enabled(config: Path, host: Host) -> bool:
    """Return whether the hardened service's timer runs a configuration."""
    link = host.root / SYSTEM_UNIT_DIRECTORY / "timers.target.wants" / HARDENED_TIMER
    return os.path.lexists(link) and is_hardened_config(config, host)
