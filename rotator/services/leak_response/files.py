"""Finds leaked keys in the known files of all targets, and says how to repair each file."""

import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import replace

from rotator.core.model.application_files import ObservedFile
from rotator.core.rules.known_files import list_keys_in_file
from rotator.core.target import Target
from rotator.engine.observation.known_files import inspect_as_sources, read_optional_record
from rotator.engine.observation.ledgers import read_ledger
from rotator.engine.observation.unconfigured_targets import read_unconfigured_targets
from rotator.engine.storage.delivery_records import update_delivery_record
from rotator.errors import AuditUnavailableError, ServiceError
from rotator.services.leak_response.results import CandidateResult, KeyResult
from rotator.services.leak_response.scope import LeakScope


def report_known_files(
    scope: LeakScope, results: Sequence[CandidateResult]
) -> tuple[list[CandidateResult], list[str]]:
    """Search the known files for each stopped key. Call this after the deliveries.

    Returns:
        The results, in which a key needs attention if an application would still read it, and a
        sentence for each file that has a stopped key.
    """
    if not any(isinstance(result, KeyResult) and result.stop.stopped for result in results):
        return list(results), []
    search = _FileSearch(scope)
    return [search.add_files(result) for result in results], search.notes


class _FileSearch:
    """One reading of all known files, including those of targets that are no longer configured."""

    def __init__(self, scope: LeakScope) -> None:
        self.notes: list[str] = []
        self._scope = scope
        self._overwritten: dict[str, str] = {}
        self._files = [
            (target, file)
            for target in (*scope.config_targets, *_try_read_unconfigured_targets(scope))
            for file in inspect_as_sources(scope.context, [target])
        ]

    def add_files(self, result: CandidateResult) -> CandidateResult:
        """Return a key's result with a sentence for each file that its delivery has not named."""
        if not isinstance(result, KeyResult) or not result.stop.stopped:
            return result
        stop = result.stop
        digest = result.key.hash
        delivered = {outcome.name for outcome in stop.affected if outcome.new is not None}
        named = {file.path for target, file in self._files if target.name in delivered}
        repairs: dict[str, str] = {}
        comments: dict[str, str] = {}
        for target, file in self._files:
            if digest in file.commented:
                comments[file.path] = f"{file.path} has the leaked key in a comment: remove it."
            elif digest in file.digests and file.path not in named and not repairs.get(file.path):
                repairs[file.path] = self._prepare_delivery(target, file, digest)
        notes = [*(_describe_copy(*repair) for repair in repairs.items()), *comments.values()]
        self.notes += notes
        stop = replace(
            stop,
            detail=" ".join(filter(None, (stop.detail, *notes))),
            needs_attention=stop.needs_attention or bool(repairs),
        )
        return replace(result, stop=stop)

    def _prepare_delivery(self, target: Target, file: ObservedFile, digest: str) -> str:
        """Return the target's name if `rotator deliver` will replace the leaked key, or else "".

        A key that was pasted instead of the target's key is recorded, because a delivery replaces
        only keys that it knows. A record has room for one such key.
        """
        context = self._scope.context
        if not self._scope.targets or not target.is_configured or file.path not in target.files:
            return ""
        with suppress(ServiceError, AuditUnavailableError):  # the manual repair works without this
            if (ledger := read_ledger(context.ledgers, target.name)) is None:
                return ""
            if keys := list_keys_in_file(ledger, file):
                is_old = keys[0].value_sha256 == digest and keys[0] is not ledger.served
                return target.name if is_old else ""
            if self._overwritten.setdefault(target.name, digest) == digest:
                update_delivery_record(
                    context, target.name, lambda stored: replace(stored, overwritten=digest)
                )
                return target.name
        return ""


def _describe_copy(path: str, target: str) -> str:
    """Return the next step for a file that has a stopped key. `target` can deliver to it, or is ""."""
    problem = f"{path} still has the leaked key, so its application is rejected."
    if target:
        return f"{problem} To give it the key of {target}, run `rotator deliver {target}`."
    return (
        f"{problem} Put a new key there and restart the application. To have that key rotated, run "
        f"`rotator add {shlex.quote(path)}`."
    )


def _try_read_unconfigured_targets(scope: LeakScope) -> Iterator[Target]:
    """Yield each target that is not configured, with its recorded files, as far as it is readable."""
    context = scope.context
    with suppress(ServiceError):
        for target in read_unconfigured_targets(context, "*") if scope.targets else ():
            record = read_optional_record(context, target)
            yield replace(target, files=record.files, imported_from=record.imported_from)
