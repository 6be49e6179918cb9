"""The base classes of values. Python compiles a dataclass's methods at each start, but not these.

Unlike their namesakes in `dataclasses`, `asdict` and `astuple` do not convert nested values.
"""

from typing import dataclass_transform

from msgspec import NODEFAULT, Struct, field
from msgspec.structs import asdict, astuple, fields

__all__ = ["NODEFAULT", "Frozen", "Mutable", "asdict", "astuple", "field", "fields"]


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
class Frozen(Struct, frozen=True):
    """An immutable value. `copy.replace` returns a changed copy."""


class Mutable(Struct):
    """A record whose fields can be assigned."""
