"""What the daemon serves over HTTP: health, metrics, and a status page. Nothing here changes anything."""

from __future__ import annotations

from rotator.compat import released_names

__getattr__ = released_names(__name__)
