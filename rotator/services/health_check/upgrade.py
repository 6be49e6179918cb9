"""What this version will do for a target that an earlier one did not: `check` says it before the restart.

Each line follows from what the earlier version stored, and is gone once this one has replaced that. So it
must also be true after the restart.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from rotator.core.model.expiry import end_that_was_promised, how_to_end
from rotator.services.health_check.result import Result
from rotator.services.status_query import Overview

_NAME = "upgrade"


def changed_by_upgrade(seen: Overview) -> Iterator[Result]:
    """Name each target for which something will be different."""
    for row in seen.rows:
        name = row.target.name
        if at := end_that_was_promised(row.target, row.seen.served, seen.now):
            told = f"access goes on after {at:%Y-%m-%d}, when its key ends: it gets a new one"
            hint = f"to let it end: {how_to_end(row.target, at + timedelta(days=1))}"
            yield Result(_NAME, True, f"{name}: {told}", hint, warning=True)
        if row.was_foreign:
            told = "the key inside its text is rotated from now on; the rest of the text stays"
            hint = f"if another program reads that text, too: `rotator hold {name} --why …`"
            yield Result(_NAME, True, f"{name}: {told}", hint, warning=True)
