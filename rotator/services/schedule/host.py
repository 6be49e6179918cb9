"""Identifies this machine and user, and chooses their scheduler."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from rotator.adapters.clock import SystemClock
from rotator.adapters.scheduler.cron import CronScheduler
from rotator.adapters.scheduler.launchd import LaunchdScheduler
from rotator.adapters.scheduler.model import Host, Scheduler
from rotator.adapters.scheduler.systemd import SystemdScheduler, is_systemd_running
from rotator.services.connection import current_user


def detect_host() -> Host:
    """Return the machine and the user that this process runs on and as."""
    home = Path(os.path.expanduser("~")).absolute()  # noqa: PTH111 - never raises
    return Host(sys.platform, current_user(), os.geteuid(), home)


def list_schedulers(host: Host) -> tuple[Scheduler, ...]:
    """Return every scheduler that may have an entry. The first is the one to install in."""
    cron = CronScheduler(host)
    if host.platform == "darwin":
        return LaunchdScheduler(host, SystemClock()), cron
    systemd = SystemdScheduler(host, SystemClock())
    return (systemd, cron) if is_systemd_running(host) else (cron, systemd)
