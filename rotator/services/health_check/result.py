"""The result of one check."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one check.

    Attributes:
        name: what was checked.
        ok: whether the check passed.
        detail: the finding, in one line.
        hint: the next step, or "".
        warning: whether the check passed, but found something that may be unintended.
        attention: whether the operator has to act, although rotator is set up correctly.
    """

    name: str
    ok: bool
    detail: str
    hint: str = ""
    warning: bool = False
    attention: bool = False
