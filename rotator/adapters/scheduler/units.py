"""Renders a job as systemd units. See systemd.service(5) and systemd.timer(5)."""

import json
import re
from collections.abc import Sequence
from pathlib import Path

from rotator.adapters.scheduler.model import INTERVAL_MINUTES, VERIFICATION_TIMEOUT_SECONDS, Job

_PLAIN_WORD = re.compile(r"[A-Za-z0-9_/.+=-]+")

_UNSUPPORTED_IN_EXECUTABLE = frozenset("\"'\\$")
"""systemd rejects an executable with a quote or a backslash, and has no escape for its ``$``."""

_CONFIG_COMMENT = "# Configuration: "


def render_service(job: Job, *, is_system: bool) -> str:
    """Return the service that the timer starts."""
    network = "Wants=network-online.target\nAfter=network-online.target\n" if is_system else ""
    return f"""\
[Unit]
Description=OpenRouter API key rotation
{network}
{_render_execution(job.command, is_system=is_system)}\
StandardOutput=null
StandardError=journal
SyslogIdentifier=rotator
TimeoutStartSec=1h
# An application that a hook has started must outlive the run.
KillMode=process
"""


def render_timer(job: Job) -> str:
    """Return the timer. ``Persistent=`` makes up for a run that was missed during downtime."""
    return f"""\
# Written by `rotator service install`.
{_CONFIG_COMMENT}{json.dumps(str(job.config))}
[Unit]
Description=OpenRouter API key rotation every {INTERVAL_MINUTES} minutes

[Timer]
OnCalendar=*:0/{INTERVAL_MINUTES}
RandomizedDelaySec=1min
Persistent=true

[Install]
WantedBy=timers.target
"""


def render_verification_service(job: Job, output_name: str, *, is_system: bool) -> str:
    """Return a service that runs the verification command as the job's service would run it.

    Both streams go to the file `output_name` in the service manager's runtime directory.
    """
    return f"""\
[Unit]
Description=Verification of the OpenRouter API key rotation

{_render_execution(job.verification_command, is_system=is_system)}\
StandardOutput=file:%t/{output_name}
StandardError=inherit
SuccessExitStatus=1 2 3
TimeoutStartSec={VERIFICATION_TIMEOUT_SECONDS}
"""


def parse_config(timer: str) -> Path | None:
    """Return the configuration of a timer that `render_timer` returned, or else None."""
    match = re.search(rf'^{_CONFIG_COMMENT}(".*")$', timer, re.MULTILINE)
    try:
        return Path(json.loads(match[1])) if match else None
    except ValueError:
        return None


def _render_execution(command: Sequence[str], *, is_system: bool) -> str:
    """Return the start of the ``[Service]`` section, which decides how the command runs."""
    if _UNSUPPORTED_IN_EXECUTABLE.intersection(command[0]):
        command = ("/bin/sh", "-c", 'exec "$0" "$@"', *command)
    # Without `User=`, a system service has no HOME, which hooks expect.
    user = "User=root\n" if is_system else ""
    return f"[Service]\nType=oneshot\n{user}ExecStart={' '.join(map(_quote, command))}\n"


def _quote(word: str) -> str:
    """Return a word of a command line in which systemd expands no specifier and no variable."""
    if _PLAIN_WORD.fullmatch(word):
        return word
    for special, escaped in (("\\", "\\\\"), ('"', '\\"'), ("%", "%%"), ("$", "$$")):
        word = word.replace(special, escaped)
    return f'"{word}"'
