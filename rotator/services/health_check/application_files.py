"""Checks that this process can update each file in the targets' `files`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator

from rotator.adapters.application_files import find_write_problem
from rotator.core.formatting import pluralize
from rotator.core.target import Target
from rotator.ports import ApplicationFiles
from rotator.services.health_check.result import CheckResult
from rotator.services.schedule.lookup import is_run_by_wrapper

_HINT = (
    "without it, the application does not get new keys: fix the file or its permissions, or "
    "remove it from `files`"
)
_SERVICE_HINT = (
    "without it, the application does not get new keys: the service needs a drop-in to write the "
    "file; see `rotator docs install-systemd`"
)


def check_application_files(
    files: ApplicationFiles, targets: Iterable[Target]
) -> Iterator[CheckResult]:
    """Yield a failure for each file that cannot be updated, and a warning if git could commit it.

    If there are files and all can be updated, one passing result says so. No file is written.
    """
    paths = dict.fromkeys(path for target in targets for path in target.files)
    hint = _SERVICE_HINT if is_run_by_wrapper(os.environ) else _HINT
    has_failed = False
    for path in paths:
        if problem := files.inspect(path).problem or find_write_problem(path):
            has_failed = True
            yield CheckResult("files", False, f"{path} {problem}", hint)
        elif warning := files.describe_exposure(path):
            yield CheckResult("files", True, warning, warning=True)
    if paths and not has_failed:
        yield CheckResult("files", True, f"this user can update {pluralize(len(paths), 'file')}")
