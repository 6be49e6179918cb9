"""What `make pictures` and the README's tests must agree on."""

from __future__ import annotations

_CHAIN_FIELDS = ("chain", "seq", "prev")


def abridge_event(event):
    """Return an audit event as the README shows it: without chain fields and null values."""
    return {
        name: value
        for name, value in event.items()
        if name not in _CHAIN_FIELDS and value is not None
    }
