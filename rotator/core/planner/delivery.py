"""Plans and reports a delivery, which writes the served key to `files` and runs `published` hooks.

The ledger records a delivery only after all of its steps have succeeded, so each step runs at least
once for a newly served key, and may run again after a crash.

rotator does not fight other writers. After a delivery, it writes a file again only if the file's
key no longer works. An old key that is written back and still works stays in the file, where it
keeps that key enabled (`rotator.core.rules.not_switched`).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from rotator.core.formatting import format_names
from rotator.core.ledger import edits
from rotator.core.ledger.model import RemovalMode, RetiringKey, ServedKey
from rotator.core.model.actions import (
    DeliverKey,
    KeyReplacement,
    NeedKeyLookup,
    Plan,
    UpdateLedger,
)
from rotator.core.model.application_files import DeliveryProgress, DeliveryRecord, ObservedFile
from rotator.core.model.outcome import DeliveryReport
from rotator.core.model.snapshot import Snapshot
from rotator.core.planner.retirement import plan_retirement
from rotator.core.reasons import Reason
from rotator.core.rules.desired_state import is_compromised
from rotator.core.rules.known_files import (
    describe_unusable_file,
    format_copy_advice,
    has_invalid_old_key,
    has_overwritten_key,
    is_known_invalid,
    list_keys_in_file,
    select_delivery_files,
)
from rotator.core.scheduling.schedule import compute_backoff
from rotator.core.target import HookEvent

_REPAIR_HOLDS_FOR = timedelta(minutes=10)
"""A file that needs another repair within this time is being overwritten after each restart."""


def plan_delivery(snapshot: Snapshot) -> Plan | None:
    """Plan to deliver the served key if its delivery is pending, or if a file needs a repair.

    A key from before the target had hooks is not delivered. Such a key is normally recorded
    already; in a ledger from before hooks existed (`announced` is None), the plan only records it.

    Returns None if there is nothing to deliver, or if the delivery must wait (`_must_wait`). It
    also returns None for a key that is known to be leaked or invalid, so that a later step replaces
    the key first. The plan may first request a lookup of the key.
    """
    ledger = snapshot.ledger
    served = ledger.served
    if served is None or not snapshot.target.is_configured or not snapshot.has_delivery_steps:
        return None
    if ledger.announced is None:
        return Plan(Reason.NOT_ANNOUNCED, UpdateLedger(edits.RecordDelivery(served.hash)))
    if not _is_delivery_needed(snapshot) or _must_wait(snapshot, served):
        return None
    if _needs_lookup(snapshot, served):
        return Plan(Reason.NOT_ANNOUNCED, needs=(NeedKeyLookup(served.hash),))
    if not is_deliverable(snapshot, served):
        return None
    return Plan(Reason.NOT_ANNOUNCED, _build_action(snapshot, served))


def is_deliverable(snapshot: Snapshot, served: ServedKey) -> bool:
    """Return whether the served key is not known to be leaked, disabled, deleted or expired."""
    return not (is_compromised(snapshot, served.hash) or is_known_invalid(snapshot, served))


def compute_delivery_retry_time(snapshot: Snapshot) -> datetime | None:
    """Return when the backoff ends that delays a delivery, or None if no delivery is backing off."""
    failure = snapshot.ledger.failure
    if failure is None or failure.next_try <= snapshot.now or not snapshot.has_delivery_steps:
        return None
    return failure.next_try if _is_delivery_needed(snapshot) else None


def schedule_repair(record: DeliveryRecord, target: str, now: datetime) -> DeliveryRecord:
    """Return the record with the time of a file's next repair, which is later than `now` in a loop.

    An application can write its old key back after its restart hook has ended. Each delivery then
    succeeds, so the backoff of failures would never stop the restarts.
    """
    if record.repaired_at is None or abs(now - record.repaired_at) > _REPAIR_HOLDS_FOR:
        return replace(record, repair_count=0, repaired_at=now)
    count = record.repair_count + 1
    return replace(record, repair_count=count, repaired_at=now + compute_backoff(count, target))


def _is_delivery_needed(snapshot: Snapshot) -> bool:
    """Return whether a delivery is pending, or a file has an old key that no longer works."""
    return snapshot.ledger.is_delivery_pending or any(
        has_invalid_old_key(snapshot, file) for file in select_delivery_files(snapshot.files)
    )


def _must_wait(snapshot: Snapshot, served: ServedKey) -> bool:
    """Return whether a delivery must wait for a backoff or for more urgent work.

    A slow hook must not delay the disabling of a leaked key. An emergency therefore delivers
    nothing: its command requests the delivery once all leaked keys of all targets are disabled.
    A key that the operator's request is about to replace is not delivered either.
    """
    ledger = snapshot.ledger
    request = snapshot.request
    failure = ledger.failure
    is_backing_off = failure is not None and failure.next_try > snapshot.now
    if request is None:
        return is_backing_off or _has_immediate_disable_due(snapshot)
    # An operator does not wait for the backoff of an unrelated failure.
    if request.compromised or (is_backing_off and failure and failure.reason is Reason.HOOK_FAILED):
        return True
    if request.rollback is not None:
        return request.rollback.key != served.hash
    return not (request.deliver or request.adopt or request.is_rotation_done(ledger))


def _has_immediate_disable_due(snapshot: Snapshot) -> bool:
    """Return whether an old key is to be disabled immediately, and retirement is not blocked."""
    if not any(
        entry.removal is RemovalMode.AT_ONCE and entry.disabled_at is None
        for entry in snapshot.ledger.retiring
    ):
        return False
    retirement = plan_retirement(snapshot)
    return retirement.action is not None or bool(retirement.needs)


def _needs_lookup(snapshot: Snapshot, served: ServedKey) -> bool:
    """Return whether the served key is unobserved, and there is cause to doubt that it works.

    A rotation has just verified its key, so the usual delivery needs no request to OpenRouter.
    """
    if snapshot.find_lookup(served.hash) is not None:
        return False
    is_repeated = snapshot.ledger.failure is not None or not snapshot.ledger.is_delivery_pending
    is_unverified = served.claimed_at is None or is_repeated or snapshot.listing is not None
    return served.has_removal_claim or (snapshot.delivers_key and is_unverified)


def _build_action(snapshot: Snapshot, served: ServedKey) -> DeliverKey:
    """Return the action that delivers the served key, without the steps that are done."""
    files = select_delivery_files(snapshot.files)
    # A rollback publishes a key again, so the hash alone does not identify a delivery.
    publication = f"{served.hash} {served.published_at.isoformat()}"
    progress = snapshot.delivery_record.progress
    if not snapshot.ledger.is_delivery_pending:  # only the files with an invalid key are repaired
        progress = DeliveryProgress(publication, frozenset(file.path for file in files))
    elif progress.publication != publication:
        progress = DeliveryProgress(publication)
    done = frozenset(
        file.path
        for file in files
        if file.path in progress.files and not has_invalid_old_key(snapshot, file)
    )
    replacements: list[KeyReplacement] = []
    up_to_date: list[str] = []
    problems: list[str] = []
    for file in files:
        if file.path in done:
            continue
        if problem := describe_unusable_file(snapshot, file):
            problems.append(problem)
        elif has_overwritten_key(snapshot, file):
            digest = snapshot.delivery_record.overwritten
            replacements.append(KeyReplacement(file.path, digest, digest))
        elif (key := list_keys_in_file(snapshot.ledger, file)[0]) is served:
            up_to_date.append(file.path)
        else:
            replacements.append(KeyReplacement(file.path, key.hash, key.value_sha256))
    return DeliverKey(
        served.hash,
        DeliveryProgress(publication, done, progress.hooks),
        tuple(replacements),
        tuple(up_to_date),
        tuple(problems),
    )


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
    files = select_delivery_files(snapshot.files)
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
