"""Identifies a leaked key: which target owns it, and whether it works. Changes nothing."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path

from rotator.core.keys.leak_response import Leak
from rotator.core.keys.model import ASSUMED_PROPAGATION, CallerKey, IssuedKey, cause_of_death
from rotator.core.keys.owner import NOBODY, Owner, Role, owners_by_name
from rotator.core.ledger.history import What
from rotator.engine.context import Context
from rotator.engine.observation.key_owners import find_owner
from rotator.engine.observation.peer_ledgers import hear_other_ledgers
from rotator.engine.operations.emergency import hurried
from rotator.errors import Refused
from rotator.ports import KeyIssuer
from rotator.secret import Secret
from rotator.services.account_keys import list_account_keys
from rotator.services.leak_response.candidates import (
    Candidate,
    Candidates,
    FoundKey,
    HexDigits,
    MaskedKey,
)
from rotator.services.leak_response.scope import LeakScope
from rotator.wait_budget import EMERGENCY


class UnidentifiedKeyError(Exception):
    """A candidate matches no key, or several. The message gives the cause and the next step."""


@dataclass(frozen=True, slots=True)
class IdentifiedKey:
    """A leaked key, and all that is known about it.

    Attributes:
        found: the key as the input has it.
        issued: OpenRouter's record of the key, or a disabled placeholder if there is none.
    """

    found: FoundKey
    issued: IssuedKey
    leak: Leak


class KeyIdentifier:
    """Resolves the candidates of one input, with one key listing and one pass over the audit trail."""

    def __init__(self, scope: LeakScope, candidates: Candidates) -> None:
        self._scope = scope
        self._candidates = candidates

    def identify(self, candidate: Candidate) -> IdentifiedKey:
        """Return the key that a candidate names.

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
            return self._inspect(self._unmask(candidate))
        return self._inspect(candidate)

    def match_digits(self, digits: HexDigits) -> FoundKey | None:
        """Return the key of the account that has these digits as its hash or value, or None.

        A report may have thousands of checksums and other secrets, so they are compared with the
        listing, and never sent to OpenRouter.

        Raises:
            ServiceError: the keys could not be listed.
        """
        for key in (digits.as_hash(), digits.as_key()):
            if key.hash in self._listing or key.hash == self._scope.management_key_hash:
                return key
        return None

    def _unmask(self, masked: MaskedKey) -> FoundKey:
        keys = [key for key in self._listing.values() if masked.matches(key.label)]
        if len(keys) == 1:
            return FoundKey(keys[0].hash)
        if not keys:
            raise UnidentifiedKeyError(
                "no key that your management key sees begins and ends so: it was deleted, or belongs to another workspace or account"
            )
        choices = ", or ".join(f"{key.hash} ({key.name})" for key in keys)
        raise UnidentifiedKeyError(
            f"{len(keys)} keys begin and end so. Run `rotator leaked` again, and give it {choices}"
        )

    def _inspect(self, found: FoundKey) -> IdentifiedKey:
        """Test the key, look it up at OpenRouter, and find its owner."""
        scope, context = self._scope, self._scope.context
        placeholder = IssuedKey(found.hash, "", disabled=True)
        accepted = authenticate(context.issuer, found.secret) if found.secret is not None else None
        is_ours = found.hash == scope.management_key_hash
        if is_ours or (accepted is not None and accepted.is_management_key):
            source = str(scope.management_key_source) if is_ours else None
            # A hash cannot be tested, so it is no evidence that the key is rejected.
            works = accepted is not None or found.secret is None
            leak = Leak(works, False, NOBODY, manages=True, setting=source)
            return IdentifiedKey(found, placeholder, leak)

        listed = _get_visible_key(context.issuer, found.hash)
        issued = listed or placeholder
        if scope.targets:
            owners = find_owner(hurried(context), scope.targets, issued)
        else:
            owners = owners_by_name(issued, scope.instance, scope.unreadable_targets)
        owner = owners.of(issued)
        if accepted is None and listed is None and owner == NOBODY:
            owner = owners.deleted.get(found.hash) or self._former_owners.get(found.hash, NOBODY)
            if owner == NOBODY and found.if_unknown:
                raise UnidentifiedKeyError(found.if_unknown)

        # Either sign that the key works is enough, because a 401 can also be an outage.
        works = accepted is not None or cause_of_death(listed, context.clock.now()) is None
        if found.secret is None and listed is not None:
            works |= _record_recent_disable(context, listed)
        leak = Leak(
            works,
            listed is not None,
            owner,
            issued.name,
            unread=owners.unread,
            configured=scope.instance is not None,
        )
        if scope.targets and leak.listed and found.hash not in owners.known:
            leak = _with_unconfigured_target(context, leak, found.hash)
        return IdentifiedKey(found, issued, leak)

    @cached_property
    def _listing(self) -> Mapping[str, IssuedKey]:
        keys = list_account_keys(self._scope.context.issuer, self._scope.caller.warn)
        return {key.hash: key for key, _ in keys}

    @cached_property
    def _former_owners(self) -> Mapping[str, Owner]:
        reported = (
            candidate.as_hash() if isinstance(candidate, HexDigits) else candidate
            for candidate in self._candidates.reported
        )
        hashes = [key.hash for key in reported if isinstance(key, FoundKey)]
        return _read_former_owners(self._scope.audit_path, hashes)


def _record_recent_disable(context: Context, key: IssuedKey) -> bool:
    """Return whether a key was disabled so recently that it may still work, and record the deadline.

    This is for a key that cannot be tested, because the input has only its hash.
    """
    if not key.disabled or key.updated_at is None:
        return False
    age = (context.clock.now() - key.updated_at).total_seconds()
    if abs(age) >= ASSUMED_PROPAGATION:
        return False
    remaining = ASSUMED_PROPAGATION - max(age, 0.0)
    context.propagation.record(key.hash, remaining, context.clock.monotonic())
    return True


def _with_unconfigured_target(context: Context, leak: Leak, key_hash: str) -> Leak:
    """Search the ledgers of other configurations for a target that may serve the key."""
    incomplete = hear_other_ledgers(context, EMERGENCY) is not None
    targets = [*context.fleet.index.unmanaged_references(key_hash).values()]
    if incomplete and leak.owner.role is Role.LEFT_BEHIND:  # the key's name contains its target
        targets += context.fleet.index.unconfigured_names([leak.owner.target or ""])
    return replace(leak, outside=next(iter(targets), None), unheard=incomplete)


def _read_former_owners(audit_path: Path | None, hashes: Collection[str]) -> dict[str, Owner]:
    """Search the whole audit trail for the targets that owned some deleted keys."""
    from rotator.adapters.audit.history import tell
    from rotator.adapters.audit.reader import past

    if audit_path is None:
        return {}
    records = past(audit_path, datetime.min.replace(tzinfo=UTC)).outcomes(keys=hashes)
    return {
        entry.key: Owner(
            Role.LEFT_BEHIND, entry.target, entry.at if entry.what is What.DELETED else None
        )
        for entry in tell(records)
        if entry.key and entry.target
    }


def authenticate(issuer: KeyIssuer, secret: Secret) -> CallerKey | None:
    """Call OpenRouter with the key itself, and return None if OpenRouter rejects the key.

    A 403 counts as accepted: a key that may not be used from this machine still works elsewhere.
    """
    try:
        return issuer.whoami(secret)
    except Refused as error:
        if error.status != 403:
            raise
        return CallerKey(is_management_key=False)


def _get_visible_key(issuer: KeyIssuer, key_hash: str) -> IssuedKey | None:
    """Look up a key. A management key that is limited to one workspace gets a 403 for other keys."""
    try:
        return issuer.get(key_hash)
    except Refused as error:
        if error.status != 403:
            raise
        return None
