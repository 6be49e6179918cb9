"""A key is in use while another field in Vault holds it, also one that the configuration does not name."""

from __future__ import annotations

from rotator.core.ledger import edits
from rotator.core.ledger.model import ELSEWHERE_KEPT, KnownKey
from rotator.core.model.actions import Finding, Plan, Record
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason


def used_elsewhere(snapshot: Snapshot, key: KnownKey) -> Finding | None:
    """Say which other fields hold a key, and which could not be read; None if it is the target's alone.

    A key that leaked waits only for targets that can be given another one.
    """
    names = sorted(snapshot.shared.get(key.hash, ()))
    fields = () if key.compromised else snapshot.outside.get(key.hash, ())
    advice = []
    if names:
        advice.append(f"Give {', '.join(names)} another one: `rotator rotate {' '.join(names)}`.")
    for each in fields:
        what = f"{each.secret}, which is not in this configuration,"
        if each.unread:
            advice.append(f"{what} held it, and cannot be read: {each.unread}.")
        else:
            how = "`rotator rotate NAME`, with a configuration that has its `[[target]]`"
            advice.append(f"{what} holds it: give it another key ({how}), or remove the field.")
    return Finding(Reason.STILL_SERVED, " ".join(advice), key.hash) if advice else None


def remember_fields(snapshot: Snapshot) -> Plan | None:
    """Plan to remember which other fields hold the target's keys: they may leave the configuration."""
    if not snapshot.may_read_values or (snapshot.demand and snapshot.demand.compromised):
        return None
    for key in snapshot.ledger.known_keys():
        found = snapshot.sharing.get(key.hash, frozenset()).difference(key.elsewhere)
        if found and len(key.elsewhere) < ELSEWHERE_KEPT:
            fields = (*key.elsewhere, *sorted(found, key=str))[:ELSEWHERE_KEPT]
            return Plan(Reason.STILL_SERVED, Record(edits.HeldElsewhere(key.hash, fields)))
    return None
