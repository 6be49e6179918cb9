"""What a target's next key is attached to, and what the served one lacks of that."""

from __future__ import annotations

from rotator.core.keys.attachments import Attachable, Attachment, compatible, guardrails, joined
from rotator.core.ledger.model import KnownKey
from rotator.core.model.snapshot import Snapshot


def heir_of(snapshot: Snapshot) -> KnownKey | None:
    """Return the key whose attachments the next one gets, or None if only the configured guardrail counts.

    Everything else is only for keys of its own workspace.
    """
    old, settings = snapshot.ledger.served or snapshot.ledger.last_retired(), snapshot.target.key
    if old is None or (settings.guardrail and settings.workspace_id not in (None, old.workspace)):
        return None
    return old


def next_has(snapshot: Snapshot) -> tuple[Attachment, ...]:
    """Return what the next key gets: as the old one has it, but the guardrail that is configured now."""
    old = heir_of(snapshot)
    found = _handed_on(snapshot, old) if old is not None else _guardrail(configured(snapshot))
    return tuple(sorted(found))


def configured(snapshot: Snapshot) -> str | None:
    """Return the configured guardrail. If the configuration says nothing, what it said last counts."""
    named, old = snapshot.target.key.guardrail, heir_of(snapshot)
    return old.guardrail if named is None and old is not None else named or None


def guardrail_is_new(snapshot: Snapshot) -> bool:
    """Tell whether the configuration names another guardrail than it did for the served key."""
    served, workspace = snapshot.ledger.served, snapshot.target.key.workspace_id
    if served is None or workspace not in (None, served.workspace):
        return False
    return _guardrail(configured(snapshot)) != _guardrail(served.guardrail)


def lacking(snapshot: Snapshot) -> frozenset[Attachment]:
    """Return what the served key lacks. A guardrail or policy that a person changed or removed stays so."""
    served = snapshot.ledger.served
    if served is None:
        return frozenset()
    has, given = snapshot.attached.get(served.hash, frozenset()), frozenset(served.attached)
    old, kept = snapshot.ledger.last_retired(), has | given
    belongs = _handed_on(snapshot, old) if old is not None else frozenset()
    if served.unguarded:  # maybe it never got that
        belongs, kept = joined(belongs, given), has - given
    return compatible(belongs, kept) - has


def _handed_on(snapshot: Snapshot, old: KnownKey) -> frozenset[Attachment]:
    """Return what an old key has, and the lists that name one before it.

    A newly configured guardrail takes the place of the one before, but not of one that a person gave it.
    Lists have no versions, so somebody else's write may have removed the old one.
    """
    attached, before, now = snapshot.attached, _guardrail(old.guardrail), configured(snapshot)
    has = attached.get(old.hash, frozenset())
    if _guardrail(now) != before and guardrails(has) <= before:
        has = (has - before) | _guardrail(now)
    others = (place for key in snapshot.ledger.retiring for place in attached.get(key.hash, ()))
    lists = (place for place in others if place.kind.is_list)
    return joined(has, lists)


def _guardrail(identity: str | None) -> frozenset[Attachment]:
    return frozenset({Attachment(Attachable.GUARDRAIL, identity)} if identity else ())
