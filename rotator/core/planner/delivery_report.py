"""Describes, for an operator's command, how far the served key has reached the application."""

from __future__ import annotations

from collections.abc import Iterator

from rotator.core.formatting import format_names
from rotator.core.ledger.model import RetiringKey
from rotator.core.model.application_files import ObservedFile
from rotator.core.model.outcome import DeliveryReport
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason
from rotator.core.rules.known_files import (
    format_copy_advice,
    is_known_invalid,
    list_keys_in_file,
    select_delivery_files,
)
from rotator.core.target import HookEvent


def build_delivery_report(snapshot: Snapshot) -> DeliveryReport:
    """Return the report for a target that has a served key, from freshly read files."""
    ledger = snapshot.ledger
    outdated = _list_outdated_files(snapshot)
    has_hooks = bool(snapshot.select_hooks(HookEvent.PUBLISHED))
    return DeliveryReport(
        files=tuple(path for path in snapshot.target.files if path not in outdated),
        was_pushed=not ledger.is_delivery_pending and any(hook.is_push for hook in snapshot.hooks),
        was_restarted=has_hooks and bool(snapshot.target.files) and not ledger.is_delivery_pending,
        has_hooks=has_hooks,
        has_failed=bool(outdated) or (snapshot.delivers_key and ledger.is_delivery_pending),
        warnings=tuple(
            warning for file in snapshot.files for warning in _describe_old_keys(snapshot, file)
        ),
    )


def describe_delivery_failure(snapshot: Snapshot) -> str:
    """Return why the served key was not delivered or a hook failed, with the next step; or ""."""
    ledger = snapshot.ledger
    retry = f"To try again now, run `rotator deliver {snapshot.target.name}`."
    if ledger.failure is not None and ledger.failure.reason is Reason.HOOK_FAILED:
        cause = ledger.failure.reason.describe(ledger.failure.detail)
        return f"{cause.rstrip('.')}. {retry}" if ledger.is_delivery_pending else cause
    if snapshot.delivers_key and ledger.is_delivery_pending:
        return f"{Reason.NOT_ANNOUNCED.meaning} {retry}"
    if outdated := _list_outdated_files(snapshot):
        return f"The served key is not in {format_names(outdated)}, which another program changed."
    return ""


def _list_outdated_files(snapshot: Snapshot) -> list[str]:
    """Return the paths in `files` that lack the served key."""
    served = snapshot.ledger.served
    assert served is not None
    files = select_delivery_files(snapshot)
    return [file.path for file in files if served.value_sha256 not in file.digests]


def _describe_old_keys(snapshot: Snapshot, file: ObservedFile) -> Iterator[str]:
    """Yield a warning for each old key in a known file, or for a source file that is unreadable."""
    if file.is_source and file.problem:
        yield f"{file.path} {file.problem}, so rotator cannot tell whether it has an old key."
    for position, key in enumerate(list_keys_in_file(snapshot.ledger, file)):
        if not isinstance(key, RetiringKey):
            continue
        state = ", which no longer works" if is_known_invalid(snapshot, key) else ""
        warning = f"{file.path} still has the old key {key.hash[:12]}{state}."
        # For the key that a delivery replaces, a failure of that delivery has the next step.
        is_replaceable = position == 0 and not file.is_source
        if is_replaceable and snapshot.ledger.is_delivery_pending:
            yield warning
        else:
            yield f"{warning} {format_copy_advice(snapshot, file, key)}"
