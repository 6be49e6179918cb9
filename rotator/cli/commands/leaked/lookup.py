"""Identifies a leaked key: whose it is, and whether it works. Changes nothing."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path

from rotator.cli.commands.leaked.candidates import (
    Candidate,
    Candidates,
    FoundKey,
    HexDigits,
    MaskedKey,
)
from rotator.cli.common.session import Interrupt
from rotator.cli.output import warn
from rotator.core.keys.leak_response import (
    Leak,
)
from rotator.core.keys.model import ASSUMED_PROPAGATION, CallerKey, IssuedKey, cause_of_death
from rotator.core.keys.owner import NOBODY, Owner, Role, owners_by_name
from rotator.core.ledger.history import What
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.observation.key_owners import find_owner
from rotator.engine.observation.peer_ledgers import hear_other_ledgers
from rotator.engine.operations.emergency import hurried
from rotator.errors import Refused
from rotator.ports import KeyIssuer
from rotator.secret import Secret
from rotator.services.account_keys import list_account_keys
from rotator.wait_budget import EMERGENCY


@dataclass(frozen=True, slots=True)
class Reach:
    """What the command can ask and change.

    Attributes:
        own: the hash of our management key, and where it comes from.
        stopping: tells whether the process was asked to stop.
        instance: the configuration's, or None without one.
        targets: all of them, or none if Vault does not answer.
        unread: the names of the targets if Vault does not answer.
    """

    context: Context
    own: tuple[str, str]
    stopping: Interrupt
    instance: str | None = None
    targets: tuple[Target, ...] = ()
    unread: tuple[str, ...] = ()


class Unidentified(Exception):
    """A candidate names no single key. The message says why, and what to do."""


class KeyLookup:
    """Resolves the candidates of one input, with one key listing and one pass over the audit trail."""

    def __init__(self, reach: Reach, candidates: Candidates, trail: Path | None) -> None:
        self._reach = reach
        self._candidates = candidates
        self._trail = trail

    def identify(self, candidate: Candidate) -> tuple[FoundKey, Leak, IssuedKey]:
        """Return the key that a candidate names, and all that is known about the key.

        Raises:
            Unidentified: the candidate names no key, or several.
            ServiceError: OpenRouter could not be asked.
        """
        if isinstance(candidate, HexDigits):
            try:
                return self.identify(candidate.as_hash())
            except Unidentified:
                if _visible(self._reach.context.issuer, candidate.as_key().hash) is None:
                    raise
                return self.identify(candidate.as_key())
        found = self._unmask(candidate) if isinstance(candidate, MaskedKey) else candidate
        return found, *_look(self._reach, found, lambda: self._former)

    def match(self, digits: HexDigits) -> FoundKey | None:
        """Return the key of the account that has these digits as its hash or value, or None.

        A report may have thousands of checksums and other secrets, so they are compared with the
        listing, and never sent to OpenRouter.

        Raises:
            ServiceError: the keys could not be listed.
        """
        for found in (digits.as_hash(), digits.as_key()):
            if found.hash in self._listing or found.hash == self._reach.own[0]:
                return found
        return None

    def _unmask(self, masked: MaskedKey) -> FoundKey:
        keys = [key for key in self._listing.values() if masked.matches(key.label)]
        if len(keys) == 1:
            return FoundKey(keys[0].hash)
        if not keys:
            raise Unidentified(
                "no key that your management key sees begins and ends so: it was deleted, or belongs to another workspace or account"
            )
        which = ", or ".join(f"{key.hash} ({key.name})" for key in keys)
        raise Unidentified(
            f"{len(keys)} keys begin and end so. Run `rotator leaked` again, and give it {which}"
        )

    @cached_property
    def _listing(self) -> Mapping[str, IssuedKey]:
        return {key.hash: key for key, _ in list_account_keys(self._reach.context.issuer, warn)}

    @cached_property
    def _former(self) -> Mapping[str, Owner]:
        named = (
            candidate.as_hash() if isinstance(candidate, HexDigits) else candidate
            for candidate in self._candidates.reported
        )
        return _former_owners(self._trail, [key.hash for key in named if isinstance(key, FoundKey)])


def _look(
    reach: Reach, found: FoundKey, former: Callable[[], Mapping[str, Owner]]
) -> tuple[Leak, IssuedKey]:
    """Find out all that is known of the key."""
    context, digest, (own, setting) = reach.context, found.hash, reach.own
    nothing = IssuedKey(digest, "", disabled=True)
    caller = ask_with_key(context.issuer, found.secret) if found.secret is not None else None
    manages = caller is not None and caller.is_management_key
    if digest == own or manages:
        ours = setting if digest == own else None
        # A hash cannot be tested, so it is no evidence that the key is rejected.
        works = caller is not None or found.secret is None
        return Leak(works, False, NOBODY, manages=True, setting=ours), nothing
    key = _visible(context.issuer, digest)
    asked = key or nothing
    if reach.targets:
        owners = find_owner(hurried(context), reach.targets, asked)
    else:
        owners = owners_by_name(asked, reach.instance, reach.unread)
    owner = owners.of(asked)
    if caller is None and key is None and owner == NOBODY:
        owner = owners.deleted.get(digest) or former().get(digest, NOBODY)
        if owner == NOBODY and found.if_unknown:
            raise Unidentified(found.if_unknown)
    # One witness is enough: a 401 can also be an outage.
    works = caller is not None or cause_of_death(key, context.clock.now()) is None
    if found.secret is None and key is not None and key.disabled and key.updated_at is not None:
        # A hash cannot be tested, and another command may have disabled the key moments ago.
        age = (context.clock.now() - key.updated_at).total_seconds()
        if abs(age) < ASSUMED_PROPAGATION:
            context.propagation.record(
                digest, ASSUMED_PROPAGATION - max(age, 0.0), context.clock.monotonic()
            )
            works = True
    leak = Leak(
        works,
        key is not None,
        owner,
        asked.name,
        unread=owners.unread,
        configured=reach.instance is not None,
    )
    if reach.targets and leak.listed and digest not in owners.known:
        unheard = hear_other_ledgers(context, EMERGENCY) is not None
        outside = [*context.fleet.index.unmanaged_references(digest).values()]
        if unheard and leak.owner.role is Role.LEFT_BEHIND:  # the key's name says for whom
            outside += context.fleet.index.unconfigured_names([leak.owner.target or ""])
        leak = replace(leak, outside=next(iter(outside), None), unheard=unheard)
    return leak, asked


def _former_owners(path: Path | None, keys: Collection[str]) -> dict[str, Owner]:
    """Return whose keys were that the account has no more, as the whole trail tells it, by hash."""
    from rotator.adapters.audit.history import tell
    from rotator.adapters.audit.reader import past

    if path is None:
        return {}
    lines = past(path, datetime.min.replace(tzinfo=UTC)).outcomes(keys=keys)
    return {
        each.key: Owner(
            Role.LEFT_BEHIND, each.target, each.at if each.what is What.DELETED else None
        )
        for each in tell(lines)
        if each.key and each.target
    }


def ask_with_key(issuer: KeyIssuer, secret: Secret) -> CallerKey | None:
    """Ask OpenRouter with the key itself. One that may not call from here works elsewhere."""
    try:
        return issuer.whoami(secret)
    except Refused as error:
        if error.status != 403:
            raise
        return CallerKey(is_management_key=False)


def _visible(issuer: KeyIssuer, digest: str) -> IssuedKey | None:
    """Return a key, or None if our management key sees none: it may belong to one workspace."""
    try:
        return issuer.get(digest)
    except Refused as error:
        if error.status != 403:
            raise
        return None
