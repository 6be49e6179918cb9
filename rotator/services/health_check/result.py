"""What one check found."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CheckResult:
    """One check.

    Attributes:
        name: what was checked.
        detail: one line on what was found.
        hint: what to do next, or "".
        warning: it passed, but may be a mistake.
        attention: somebody has to act, but rotator is set up as it should be.
    """

    name: str
    ok: bool
    detail: str
    hint: str = ""
    warning: bool = False
    attention: bool = False
