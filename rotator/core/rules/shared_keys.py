"""A key is in use while another field in Vault holds it, also one that the configuration does not name."""

from __future__ import annotations

from rotator.core.ledger import edits
from rotator.core.ledger.model import MAX_OTHER_REFS, TrackedKey
from rotator.core.model.actions import Finding, Plan, UpdateLedger
from rotator.core.model.snapshot import Snapshot
from rotator.core.reasons import Reason


def check_key_used_elsewhere(snapshot: Snapshot, key: TrackedKey) -> Finding | None:
    """Say which other fields hold a key, and which could not be read; None if it is the target's alone.

    A key that leaked waits only for targets that can be given another one.
    """
    names = sorted(snapshot.served_by_peers.get(key.hash, ()))
    fields = () if key.compromised else snapshot.unmanaged_refs.get(key.hash, ())
    advice = []
    if names:
        advice.append(f"Give {', '.join(names)} another one: `rotator rotate {' '.join(names)}`.")
    for each in fields:
        what = f"{each.secret}, which is not in this configuration,"
        if each.read_error:
            advice.append(f"{what} held it, and cannot be read: {each.read_error}.")
        else:
            how = "`rotator rotate NAME`, with a configuration that has its `[[target]]`"
            advice.append(f"{what} holds it: give it another key ({how}), or remove the field.")
    return Finding(Reason.STILL_SERVED, " ".join(advice), key.hash) if advice else None


def plan_record_other_refs(snapshot: Snapshot) -> Plan | None:
    """Plan to remember which other fields hold the target's keys: they may leave the configuration."""
    if not snapshot.may_read_values or (snapshot.request and snapshot.request.compromised):
        return None
    for key in snapshot.ledger.list_tracked_keys():
        found = snapshot.known_refs.get(key.hash, frozenset()).difference(key.elsewhere)
        if found and len(key.elsewhere) < MAX_OTHER_REFS:
            fields = (*key.elsewhere, *sorted(found, key=str))[:MAX_OTHER_REFS]
            return Plan(Reason.STILL_SERVED, UpdateLedger(edits.RecordOtherRefs(key.hash, fields)))
    return None
