"""The annotation that gives a dataclass field its name in a stored ledger."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Stored:
    """How a field is stored, written as ``Annotated[int, Stored("count")]``.

    The stored name is part of the released format. It is separate from the Python name, so that
    renaming the attribute cannot change the format.

    Attributes:
        name: the field's key in the JSON document.
        omit_if_default: whether the field is left out while it has its default value. Every field
            that was added after 0.2.0 needs this, because older releases reject a ledger
            with an unknown field. They still reject each ledger in which the field is set.
    """

    name: str
    omit_if_default: bool = False
