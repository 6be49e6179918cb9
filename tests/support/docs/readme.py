"""What the generators of sample output and the README's tests must agree on."""

from __future__ import annotations

import re

_CHAIN_FIELDS = ("chain", "seq", "prev")
_ROTATION_STEPS = ("created key", "now serves", "grace period", "disabled key", "deleted old key")
_LOG_LINE = re.compile(r"^\S+T([\d:]+)\S+ \[info +\] (.+) \[rotator\.engine\]", re.MULTILINE)


def abridge_event(event):
    """Return an audit event as the README shows it: without chain fields and null values."""
    return {
        name: value
        for name, value in event.items()
        if name not in _CHAIN_FIELDS and value is not None
    }


def abridge_log(log: str) -> str:
    """Return the time and the message of each step of a log's first rotation."""
    lines = [" ".join(parts) for parts in _LOG_LINE.findall(log)]
    return "\n".join(next(line for line in lines if step in line) for step in _ROTATION_STEPS)
