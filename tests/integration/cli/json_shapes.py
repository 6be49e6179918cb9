"""Compare a ``--json`` document with its sample in the documentation."""

from __future__ import annotations

from typing import Any

from tests.support.releases import interface

SHOWN = interface.documents()

OLD_FIELDS = {
    "leader", "targets[].request", "targets[].steps", "retired",
    "first_broken", "problems[].where", "tears", "open", "files",
    *(f"chains[].{field}" for field in ("first_line", "first_seq", "last_seq", "first_ts", "last_ts", "prev", "start")),
}  # fmt: skip
"""Fields that exist only for scripts written for 0.1.0. The samples omit them."""


def assert_same_shape(real: Any, shown: Any, location: str = "") -> None:
    """Assert that both have the same fields, except `OLD_FIELDS`, and values of the same types."""
    if real is None or shown is None:
        return
    assert type(real) is type(shown), location
    if isinstance(real, dict):
        fields = {name: f"{location}.{name}".lstrip(".") for name in real}
        assert [name for name in real if fields[name] not in OLD_FIELDS] == list(shown), location
        for name in shown:
            assert_same_shape(real[name], shown[name], fields[name])
    elif isinstance(real, list) and shown:
        for value in real:
            assert_same_shape(value, shown[0], f"{location}[]")
