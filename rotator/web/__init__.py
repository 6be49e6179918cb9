"""The daemon's read-only HTTP endpoints: health checks, metrics, allowances and a status page."""

from __future__ import annotations

from rotator.compat import released_names

__getattr__ = released_names(__name__)
