"""Warns about targets that this release treats differently from the release that wrote the ledger.

Each warning is derived from what the earlier release stored, and disappears once this release has
replaced that state. Operators run `check` before or after they restart the daemon, so the wording
must be true in both cases.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from rotator.core.model.expiry import find_legacy_access_end, format_end_access_hint
from rotator.services.health_check.result import CheckResult
from rotator.services.status_query import StatusReport

_CHECK_NAME = "upgrade"


def check_upgrade_effects(report: StatusReport) -> Iterator[CheckResult]:
    """Yield a warning for each target whose behavior changes with the upgrade."""
    for row in report.rows:
        name = row.target.name
        if legacy_end := find_legacy_access_end(row.target, row.view.served, report.now):
            detail = f"access continues after {legacy_end:%Y-%m-%d}, because its expiring key will be replaced"
            hint = f"to end access instead: {format_end_access_hint(row.target, legacy_end + timedelta(days=1))}"
            yield CheckResult(_CHECK_NAME, True, f"{name}: {detail}", hint, warning=True)
        if row.was_foreign:
            detail = "the key inside its text is rotated from now on; the rest of the text is kept"
            hint = f"if another application also reads that text, run `rotator hold {name} --why …`"
            yield CheckResult(_CHECK_NAME, True, f"{name}: {detail}", hint, warning=True)
