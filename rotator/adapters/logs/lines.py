"""The name that `rotator.adapters.logs.format` had in 0.4.1."""

from __future__ import annotations

from rotator.compat import ALIASES, released_names

__getattr__ = released_names(__name__)
__all__ = [*ALIASES[__name__]]  # noqa: PLE0604 - the aliases are strings
