"""What a key in each state should be, and what the planner makes of it: ``python -m tests.unit.core.rules.desired_states``.

Run it before and after a change of `rotator.core.rules.desired_state` or the planner: what differs is a change of
behaviour. The first table is `desired_states.md`; a test compares them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from rotator.core.keys.model import SpendCounters
from rotator.core.ledger import edits
from rotator.core.ledger.model import ClaimKind, Deactivation
from rotator.core.model.actions import (
    DeactivateKey,
    NeedKeyListing,
    NeedKeyLookup,
    NeedSecretValue,
    NeedSecretVersions,
    NeedServedKeyProbe,
    ObservationNeed,
    RecoverClaim,
    RotateKey,
    UpdateLedger,
)
from rotator.core.model.request import OperatorRequest, RequestBaseline, RollbackSelection
from rotator.core.model.snapshot import KeyLookupResult, ObservedValue, PeerEntry, Snapshot
from rotator.core.planner.plan import plan_target, preview_ledger_update
from rotator.core.reasons import Reason
from rotator.core.rules.desired_state import compute_desired_state
from rotator.core.rules.drain import KeyState
from rotator.core.target import AccessState, KeySettings, OverLimitAction
from tests.unit.core.builders import (
    DAY,
    DELETED,
    FAILURE,
    FOREIGN,
    HELD,
    HOUR,
    NOW,
    A,
    B,
    C,
    claim,
    issued,
    ledger,
    listing,
    marked,
    observed_secret,
    quarantined,
    retiring,
    served,
    snapshot,
    target,
)

SUSPENDED = Deactivation(Reason.SUSPENDED, NOW - HOUR)
Row = tuple[str, str, dict[str, Any], dict[str, Any]]
STATES: tuple[Row, ...] = (
    ("served, on", A, {}, {}),
    ("served, off by rotator", A, {"served": served(disable_claimed=True)}, {"disabled": True}),
    ("served, off by a person", A, {}, {"disabled": True}),
    ("served, compromised, on", A, {"served": served(compromised=True)}, {}),
    ("served, compromised, off by rotator", A,
     {"served": served(compromised=True, disable_claimed=True)}, {"disabled": True}),
    ("served, borrowed", A, {"served": served(borrowed=True, claimed_at=None)}, {}),
    ("old, in its grace", B, {"retiring": (retiring(since=NOW - HOUR),)}, {}),
    ("old, still used", B, {"retiring": (retiring(since=NOW - 2 * DAY),)}, {"last_used_at": NOW}),
    ("old, unused", B, {"retiring": (retiring(),)}, {}),
    ("old, in quarantine", B, {"retiring": (quarantined(),)}, {"disabled": True}),
    ("old, quarantine over", B,
     {"retiring": (quarantined(since=NOW - 9 * DAY, disabled_at=NOW - 8 * DAY),)}, {"disabled": True}),
    ("old, enabled by hand", B, {"retiring": (quarantined(enabled_by_hand=True),)}, {}),
    ("old, compromised", B, {"retiring": (retiring(B, Reason.COMPROMISED),)}, {}),
    ("old, compromised, on after its disable", B,
     {"retiring": (quarantined(why=Reason.COMPROMISED),)}, {}),
    ("old, retired by a person", B, {"retiring": (retiring(B, Reason.RETIRED),)}, {}),
    ("never served", B, {"retiring": (retiring(B, Reason.NEVER_SERVED),)}, {"last_used_at": None}),
    ("left behind at an old path", B, {"retiring": (retiring(B, Reason.LEFT_BEHIND),)}, {}),
    ("old, unused, suspended", B, {"retiring": (retiring(),), "paused": SUSPENDED}, {}),
)  # fmt: skip

OVER = KeySettings(limit=1.0, limit_reset="monthly", over_limit=OverLimitAction.DISABLE)


def _unconfigured(told: Snapshot) -> Snapshot:
    return replace(told, target=replace(told.target, is_configured=False))


def _with_key_in_secret(told: Snapshot, key: str) -> Snapshot:
    return replace(told, secret=observed_secret(4, key), version_digests={3: A})


def _with_peer_entry(told: Snapshot, key: str, why: Reason) -> Snapshot:
    word = PeerEntry(target(name="search"), retiring(key, why, since=NOW), told.ledger.policy)
    return replace(told, peer_entries={key: (word,)})


def _with_interrupted_disable(told: Snapshot, key: str) -> Snapshot:
    book = replace(told.ledger, claim=claim(ClaimKind.DISABLE, key=key))
    return replace(
        told,
        observed_ledger=replace(told.observed_ledger, ledger=book),
        secret=observed_secret(3, A),
    )


EVENTS: dict[str, Callable[[Snapshot, str], Snapshot]] = {
    "nothing": lambda told, _: told,
    "suspended": lambda told, _: replace(told, target=target(access=AccessState.SUSPENDED)),
    "over limit": lambda told, _: replace(told, target=target(key=OVER)),
    "compromised": lambda told, _: replace(
        told, request=OperatorRequest(compromised=True, baseline=RequestBaseline(served_hash=A))
    ),
    "rollback": lambda told, key: replace(
        told, request=OperatorRequest(rollback=RollbackSelection(key)), version_digests={2: key}
    ),
    "put into the field": _with_key_in_secret,
    "disable cut off": _with_interrupted_disable,
    "leaves the file": lambda told, _: _unconfigured(told),
    "leaked from another target": lambda told, key: _with_peer_entry(told, key, Reason.COMPROMISED),
    "left by another target just now": lambda told, key: _with_peer_entry(
        told, key, Reason.SUPERSEDED
    ),
}

BLOCKERS: dict[str, Callable[[Snapshot], Snapshot]] = {
    "another target serves it": lambda told: replace(
        told, served_by_peers={A: frozenset({"x"}), B: frozenset({"x"})}
    ),
    "another target is unread": lambda told: replace(told, unreadable_peers=("x",)),
    "foreign value": lambda told: _with_ledger(told, foreign=FOREIGN, served=None),
    "secret deleted, backing off": lambda told: replace(
        _with_ledger(told, served=None, failure=FAILURE), secret=DELETED
    ),
    "clocks disagree": lambda told: replace(told, vault_now=NOW - HOUR),
    "unexplained key": lambda told: _with_ledger(told, unexplained=(C,)),
    "hold": lambda told: _with_ledger(told, hold=HELD),
    "backing off": lambda told: _with_ledger(told, failure=FAILURE),
    "claim of another": lambda told: replace(
        _with_ledger(told, claim=claim(ClaimKind.FENCE)), observed_ledger=replace(
            _with_ledger(told, claim=claim(ClaimKind.FENCE)).observed_ledger, created_time=NOW)
    ),
}  # fmt: skip


CONDITIONS: dict[str, Callable[[Snapshot, str], Snapshot]] = {
    "nothing": EVENTS["nothing"],
    "it leaked from another target": EVENTS["leaked from another target"],
    "its target is suspended": EVENTS["suspended"],
    "its target has spent its limit": EVENTS["over limit"],
    "another target left it just now": EVENTS["left by another target just now"],
    "`rollback` to it": lambda told, key: replace(
        told, request=OperatorRequest(rollback=RollbackSelection(key))
    ),
    "`rollback`, which chose it": lambda told, key: replace(
        told, request=OperatorRequest(rollback=RollbackSelection(key, is_auto_selected=True))
    ),
}


def render_desired_states() -> str:
    """Return what a key in each state should be, by what is said of it."""
    lines = [" | ".join(("| the key", *CONDITIONS)) + " |", "|---" * (len(CONDITIONS) + 1) + "|"]
    for state in STATES:
        cells = [state[0]]
        for say in CONDITIONS.values():
            told = say(build_scenario(state)[0], state[1])
            key = next(each for each in told.ledger.list_tracked_keys() if each.hash == state[1])
            wished = compute_desired_state(told, key)
            hours = (wished.until - NOW) // HOUR if wished.until is not None else 0
            wait = "for" if wished.state is KeyState.UNCHANGED else "in"
            cells.append(f"{wished.state}{f' {wait} {hours} h' if hours else ''}: `{wished.why}`")
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def _with_ledger(told: Snapshot, **changes: Any) -> Snapshot:
    return replace(
        told, observed_ledger=replace(told.observed_ledger, ledger=replace(told.ledger, **changes))
    )


def build_scenario(state: Row) -> tuple[Snapshot, dict[str, Any]]:
    """Return a target with a key in a state, and what OpenRouter says of its keys."""
    _, key, book, about = state
    keys = {A: issued(A), B: issued(B), C: issued(C)}
    if "borrowed" in state[0]:
        about = {**about, "name": marked(installation="f" * 16)}
    spent = SpendCounters(5.0, 5.0, 5.0, 5.0)
    keys = {each: replace(found, credits=spent) for each, found in keys.items()}
    keys[key] = replace(keys[key], **about)
    known = ledger(**book)
    shown = [keys[each.hash] for each in known.list_tracked_keys()]
    access = AccessState.SUSPENDED if known.paused is not None else AccessState.ACTIVE
    return snapshot(known, listing=listing(*shown), target=target(access=access)), keys


def plan_outcome(told: Snapshot, keys: dict[str, Any], key: str) -> str:
    """Plan until the key is switched, or nothing more is to do, as the engine would."""
    steps: list[str] = []
    for _ in range(30):
        chosen = plan_target(told)
        if chosen.needs:
            told = _satisfy_needs(told, keys, chosen.needs)
            continue
        change = chosen.action
        if isinstance(change, UpdateLedger) and change.edit.audit_name != "look":
            told = preview_ledger_update(told, change)
            continue
        about = getattr(change, "key", None) or getattr(getattr(change, "claim", None), "key", None)
        if isinstance(change, DeactivateKey) and about != key:
            keys[str(about)] = replace(keys[str(about)], disabled=True)
            told = preview_ledger_update(
                told, UpdateLedger(edits.RecordKeyDisabled(str(about), NOW))
            )
            told = replace(
                told, listing=None, lookups={each: KeyLookupResult(keys[each]) for each in keys}
            )
            continue
        if isinstance(change, RotateKey) and not steps:
            steps.append(f"Rotate ({chosen.reason})")
            new = served(C, claimed_at=NOW, published_at=NOW, due_from=NOW)
            for edit in (change.mark_compromised, edits.PromoteKey(new)):
                told = preview_ledger_update(told, UpdateLedger(edit)) if edit is not None else told
            told = replace(told, secret=observed_secret(3, C))
            continue
        match change:
            case None | UpdateLedger():
                steps.append("-" if steps else f"- ({chosen.reason})")
            case RecoverClaim():
                steps.append(f"Settle ({change.edit.audit_name})")
            case _:
                more = " and enable" if getattr(change, "enable", False) else ""
                other = "" if about == key else " another key"
                steps.append(f"{change.code}{more}{other} ({chosen.reason})")
        return ", ".join(steps)
    return "no end"


def _satisfy_needs(
    told: Snapshot, keys: dict[str, Any], needs: tuple[ObservationNeed, ...]
) -> Snapshot:
    for need in needs:
        match need:
            case NeedKeyLookup(wanted):
                told = replace(
                    told, lookups={**told.lookups, wanted: KeyLookupResult(keys.get(wanted))}
                )
            case NeedSecretValue():
                told = replace(told, secret=replace(told.secret, value=ObservedValue(A)))
            case NeedSecretVersions(versions):
                told = replace(
                    told, version_digests={**dict.fromkeys(versions), **told.version_digests}
                )
            case NeedServedKeyProbe():
                told = replace(told, served_key_accepted=not keys[A].disabled)
            case NeedKeyListing():
                told = replace(told, listing=listing(*keys.values()))
    return told


def main() -> None:
    """Print all tables."""
    print(render_desired_states())
    for title, events in (("EVENTS", EVENTS), ("STOPS", None)):
        print(title)
        for state in STATES:
            for name in events or BLOCKERS:
                told, keys = build_scenario(state)
                if events:
                    told = EVENTS[name](told, state[1])
                else:  # with a listing, some of them would end by themselves
                    looks = {
                        each.hash: KeyLookupResult(keys[each.hash])
                        for each in told.ledger.list_tracked_keys()
                    }
                    told = BLOCKERS[name](replace(told, listing=None, lookups=looks))
                print(f"{state[0]:38}{name:30}{plan_outcome(told, keys, state[1])}")


if __name__ == "__main__":
    main()
