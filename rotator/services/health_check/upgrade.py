"""What this version will do for a target that an earlier one did not: `check` says it before the restart.

Each line follows from what the earlier version stored, and is gone once this one has replaced that. So it
must also be true after the restart.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from rotator.core.model.expiry import find_legacy_access_end, format_end_access_hint
from rotator.services.health_check.result import CheckResult
from rotator.services.status_query import StatusReport

_CHECK_NAME = "upgrade"


def check_upgrade_effects(seen: StatusReport) -> Iterator[CheckResult]:
    """Name each target for which something will be different."""
    for row in seen.rows:
        name = row.target.name
        if at := find_legacy_access_end(row.target, row.view.served, seen.now):
            told = f"access goes on after {at:%Y-%m-%d}, when its key ends: it gets a new one"
            hint = f"to let it end: {format_end_access_hint(row.target, at + timedelta(days=1))}"
            yield CheckResult(_CHECK_NAME, True, f"{name}: {told}", hint, warning=True)
        if row.was_foreign:
            told = "the key inside its text is rotated from now on; the rest of the text stays"
            hint = f"if another program reads that text, too: `rotator hold {name} --why …`"
            yield CheckResult(_CHECK_NAME, True, f"{name}: {told}", hint, warning=True)
