"""Identifies a leaked key: which target owns it, and whether it works. Changes nothing."""

from collections.abc import Collection, Mapping, Sequence
from copy import replace
from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path

from rotator.core.keys.leak_response import DISABLED_ONLY_WARNING, LeakAssessment
from rotator.core.keys.model import (
    ASSUMED_PROPAGATION_SECONDS,
    IssuedKey,
    KeySelfInfo,
    diagnose_key,
)
from rotator.core.keys.owner import (
    UNKNOWN_OWNER,
    KeyOwner,
    KeyOwners,
    KeyRole,
    infer_owners_from_marker,
)
from rotator.core.ledger.history import HistoryEntryKind
from rotator.core.model.application_files import ObservedFile
from rotator.core.reasons import Reason
from rotator.core.spending.key_rule import may_have_stopped_at_limit
from rotator.engine.context import Context
from rotator.engine.observation.key_owners import find_owners_for_key
from rotator.engine.observation.known_files import inspect_as_sources
from rotator.engine.observation.peer_ledgers import scan_peer_ledgers
from rotator.engine.operations.emergency import with_wait_budget
from rotator.engine.storage.key_records import may_be_enabled_elsewhere
from rotator.errors import RejectedError
from rotator.ports import KeyIssuer
from rotator.secret import Secret
from rotator.services.common.account_keys import fetch_keys_by_hash
from rotator.services.common.missing_keys import is_served_and_accepted
from rotator.services.leak_response.candidates import (
    HexDigits,
    KeyCandidate,
    LeakCandidate,
    LeakCandidates,
    MaskedKey,
    ShortId,
)
from rotator.services.leak_response.scope import LeakScope
from rotator.structs import Frozen
from rotator.wait_budget import EMERGENCY_WAIT_SECONDS
lazy from rotator.adapters.audit.history import build_history_entries
lazy from rotator.adapters.audit.reader import open_audit_history


class UnidentifiedKeyError(Exception):
    """A candidate matches no key, or several. The message gives the cause and the next step."""


class IdentifiedKey(Frozen):
    """A leaked key, with its record at OpenRouter and its assessment.

    Attributes:
        candidate: the key as it appears in the input.
        issued: OpenRouter's record of the key, or a disabled placeholder if there is none.
        leak: whether the key works, and who owns it.
        warning: what to report if nothing is done to the key, or "".
    """

    candidate: KeyCandidate
    issued: IssuedKey
    leak: LeakAssessment
    warning: str = ""


class KeyIdentifier:
    """Resolves the candidates of one input, with at most one key listing and one audit search."""

    def __init__(self, scope: LeakScope, candidates: LeakCandidates) -> None:
        self._scope = scope
        self._candidates = candidates

    def identify(self, candidate: LeakCandidate) -> IdentifiedKey:
        """Return the key that a candidate names.

        Hex digits are tried as a hash first, and then as a key without its prefix. A complete key
        that OpenRouter does not know is not an error: it is returned as not working.

        Raises:
            UnidentifiedKeyError: the candidate names no key, or several.
            ServiceError: a request to OpenRouter failed.
        """
        if isinstance(candidate, HexDigits):
            try:
                return self._inspect(candidate.as_hash())
            except UnidentifiedKeyError:
                if _get_visible_key(self._scope.context.issuer, candidate.as_key().hash) is None:
                    raise
                return self._inspect(candidate.as_key())
        if isinstance(candidate, MaskedKey):
            keys = [key for key in self._listing.values() if candidate.matches(key.label)]
            return self._inspect(_require_single_match(keys, "masked key"))
        if isinstance(candidate, ShortId):
            keys = [key for key in self._listing.values() if key.hash.startswith(candidate.label)]
            return self._inspect(_require_single_match(keys, "key id"))
        return self._inspect(candidate)

    def match_digits(self, digits: HexDigits) -> KeyCandidate | None:
        """Return the key of the account that has these digits as its hash or value, or None.

        A report may have thousands of checksums and other secrets, so they are compared with the
        listing, and never sent to OpenRouter. rotator's own management key matches too, although it
        is not in the listing.

        Raises:
            ServiceError: the keys could not be listed.
        """
        for key in (digits.as_hash(), digits.as_key()):
            if key.hash in self._listing or key.hash == self._scope.management_key_hash:
                return key
        return None

    def _inspect(self, candidate: KeyCandidate) -> IdentifiedKey:
        """Test the key, look it up at OpenRouter, and find its owner.

        Raises `UnidentifiedKeyError` if nothing knows the key and the candidate has an
        `error_if_unknown`. For a hash that was disabled recently, also records the propagation
        deadline. A management key is returned with a placeholder record and no owner. The owner of
        a deleted key is searched in the ledgers and in the audit trail.
        """
        scope, context = self._scope, self._scope.context
        placeholder = IssuedKey(candidate.hash, "", disabled=True)
        secret = candidate.secret
        key_info = authenticate(context.issuer, secret) if secret is not None else None
        is_own_management_key = candidate.hash == scope.management_key_hash
        if is_own_management_key or (key_info is not None and key_info.is_management_key):
            source = str(scope.management_key_source) if is_own_management_key else None
            # A hash cannot be tested, so it is no evidence that the key is rejected.
            works = key_info is not None or secret is None
            leak = LeakAssessment(
                works, False, UNKNOWN_OWNER, is_management_key=True, management_key_source=source
            )
            return IdentifiedKey(candidate, placeholder, leak)

        listed = _get_visible_key(context.issuer, candidate.hash)
        issued = listed or placeholder
        if scope.targets:
            owners = find_owners_for_key(with_wait_budget(context), scope.targets, issued)
        else:
            owners = infer_owners_from_marker(issued, scope.instance, scope.unreadable_targets)
        owner = owners.find_owner(issued)
        is_gone = key_info is None and listed is None
        if is_gone and owner == UNKNOWN_OWNER:
            owner = self._find_former_owner(candidate, owners)
        works, problem = _diagnose(context, candidate, listed, owner, key_info)
        leak = LeakAssessment(
            works,
            listed is not None,
            owner,
            issued.name,
            unreadable_targets=owners.unreadable_targets,
            has_configuration=scope.instance is not None,
            needs_adoption=scope.needs_adoption,
            files=tuple(file.path for file in self._files if candidate.hash in file.digests),
            is_missing=problem is Reason.WRONG_ACCOUNT,
            is_disabled=problem is Reason.DISABLED,
        )
        if scope.targets and leak.is_listed and candidate.hash not in owners.known:
            leak = _with_unconfigured_target(context, leak, candidate.hash)
        if _is_unmanaged(leak) and may_be_enabled_elsewhere(context, issued):
            if not may_have_stopped_at_limit(issued):
                return IdentifiedKey(candidate, issued, leak, DISABLED_ONLY_WARNING)
            leak = replace(leak, may_be_enabled_elsewhere=True)
        return IdentifiedKey(candidate, issued, leak)

    def _find_former_owner(self, key: KeyCandidate, owners: KeyOwners) -> KeyOwner:
        owner = owners.deleted.get(key.hash) or self._former_owners.get(key.hash, UNKNOWN_OWNER)
        if owner == UNKNOWN_OWNER and key.error_if_unknown:
            raise UnidentifiedKeyError(key.error_if_unknown)
        return owner

    @cached_property
    def _files(self) -> tuple[ObservedFile, ...]:
        """The known files of the configured targets, read on first use."""
        return inspect_as_sources(self._scope.context, self._scope.config_targets)

    @cached_property
    def _listing(self) -> Mapping[str, IssuedKey]:
        """The keys of all visible workspaces by hash, fetched from OpenRouter on first use."""
        return fetch_keys_by_hash(self._scope.context.issuer, self._scope.caller.warn)

    @cached_property
    def _former_owners(self) -> Mapping[str, KeyOwner]:
        """By hash, the owners that the audit trail records for the reported keys."""
        reported = (
            candidate.as_hash() if isinstance(candidate, HexDigits) else candidate
            for candidate in self._candidates.reported
        )
        hashes = [key.hash for key in reported if isinstance(key, KeyCandidate)]
        return _read_former_owners(self._scope.audit_path, hashes)


def _require_single_match(keys: Sequence[IssuedKey], subject: str) -> KeyCandidate:
    """Return the only one of the keys that match `subject`, or raise `UnidentifiedKeyError`."""
    if len(keys) == 1:
        return KeyCandidate(keys[0].hash)
    if not keys:
        raise UnidentifiedKeyError(
            f"no key that your management key can see matches this {subject}: it was deleted, or belongs to another workspace or account. "
            "If a target still serves the key, run `rotator rotate NAME`"
        )
    choices = ", or ".join(f"{key.hash} ({key.name})" for key in keys)
    raise UnidentifiedKeyError(
        f"{len(keys)} keys match this {subject}. Run `rotator leaked` again, and give it {choices}"
    )


def _diagnose(
    context: Context,
    candidate: KeyCandidate,
    listed: IssuedKey | None,
    owner: KeyOwner,
    key_info: KeySelfInfo | None,
) -> tuple[bool, Reason | None]:
    """Return whether a key works, and its problem according to `diagnose_key`."""
    is_hash_only = candidate.secret is None
    is_accepted = key_info is not None
    if is_hash_only and listed is None and owner.role is KeyRole.SERVED:
        is_accepted = bool(is_served_and_accepted(context, owner.target or "", candidate.hash))
    problem = diagnose_key(listed, context.clock.now(), is_accepted=is_accepted)
    may_still_work = is_hash_only and listed is not None and _record_recent_disable(context, listed)
    # Any sign that the key works is enough, because a 401 can also be an outage.
    return is_accepted or problem is None or may_still_work, problem


def _is_unmanaged(leak: LeakAssessment) -> bool:
    return leak.has_configuration and leak.owner == UNKNOWN_OWNER and not leak.targets_at_risk


def _record_recent_disable(context: Context, key: IssuedKey) -> bool:
    """Return whether a disabled key may still work, and if so, record its propagation deadline.

    This is for a key that cannot be tested, because the input has only its hash.
    """
    if not key.disabled or key.updated_at is None:
        return False
    age = (context.clock.now() - key.updated_at).total_seconds()
    if abs(age) >= ASSUMED_PROPAGATION_SECONDS:
        return False
    remaining = ASSUMED_PROPAGATION_SECONDS - max(age, 0.0)
    context.propagation.record(key.hash, remaining, context.clock.monotonic())
    return True


def _with_unconfigured_target(
    context: Context, leak: LeakAssessment, key_hash: str
) -> LeakAssessment:
    """Search the ledgers of other configurations for a target that may serve the key.

    Returns `leak` with the first such target, if any, and with whether the search was incomplete.
    """
    incomplete = scan_peer_ledgers(context, EMERGENCY_WAIT_SECONDS) is not None
    targets = [*context.fleet.index.unmanaged_references(key_hash).values()]
    if incomplete and leak.owner.role is KeyRole.LEFT_BEHIND:  # the key's name contains its target
        targets += context.fleet.index.unconfigured_names([leak.owner.target or ""])
    return replace(
        leak, unconfigured_target=next(iter(targets), None), peer_scan_incomplete=incomplete
    )


def _read_former_owners(audit_path: Path | None, hashes: Collection[str]) -> dict[str, KeyOwner]:
    """Return the former owners of the keys with these hashes, from the whole audit trail.

    The result is by hash. It omits keys that the trail does not mention, and is empty if
    `audit_path` is None.
    """
    if audit_path is None:
        return {}
    records = open_audit_history(audit_path, datetime.min.replace(tzinfo=UTC)).read_outcomes(
        keys=hashes
    )
    return {
        entry.key: KeyOwner(
            KeyRole.LEFT_BEHIND,
            entry.target,
            entry.at if entry.what is HistoryEntryKind.DELETED else None,
        )
        for entry in build_history_entries(records)
        if entry.key and entry.target
    }


def authenticate(issuer: KeyIssuer, secret: Secret) -> KeySelfInfo | None:
    """Call OpenRouter with the key itself, and return None if OpenRouter rejects the key.

    A 403 counts as accepted: a key that may not be used from this machine still works elsewhere.
    """
    try:
        return issuer.whoami(secret)
    except RejectedError as error:
        if error.status != 403:
            raise
        return KeySelfInfo(is_management_key=False)


def _get_visible_key(issuer: KeyIssuer, key_hash: str) -> IssuedKey | None:
    """Look up a key, and return None if it does not exist or the management key may not see it.

    A management key that is limited to one workspace gets a 403 for the keys of other workspaces.
    """
    try:
        return issuer.get(key_hash)
    except RejectedError as error:
        if error.status != 403:
            raise
        return None
