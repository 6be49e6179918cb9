"""The verdict on each candidate of ``leaked``, and its output for people and for scripts."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from rotator.cli.commands.leaked.candidates import FoundKey
from rotator.cli.commands.leaked.stop import Ending
from rotator.cli.common.runner import may_be_accepted, replaced, say_what_follows
from rotator.cli.output import is_terminal, say, warn
from rotator.core.keys.leak_response import (
    Leak,
    replace_later,
)
from rotator.core.keys.owner import Role

_UNMATCHED_ON_A_TERMINAL = 10


class KeyVerdict(StrEnum):
    """What became of one candidate."""

    REJECTED = "rejected"
    PROPAGATING = "propagating"
    NOT_STOPPED = "not_stopped"
    UNIDENTIFIED = "unidentified"
    NOT_CHECKED = "not_checked"
    NO_MATCH = "no_match"


@dataclass(frozen=True, slots=True)
class KeyResult:
    """A candidate that was identified as a key."""

    shown: str
    key: FoundKey
    leak: Leak
    ending: Ending
    incidental: bool = False

    @property
    def verdict(self) -> KeyVerdict:
        if self.ending.propagation_seconds:
            return KeyVerdict.PROPAGATING
        return KeyVerdict.REJECTED if self.ending.stopped else KeyVerdict.NOT_STOPPED

    @property
    def code(self) -> int:
        return self.ending.code


@dataclass(frozen=True, slots=True)
class Unresolved:
    """A candidate about which rotator can claim nothing."""

    shown: str
    verdict: KeyVerdict
    detail: str
    code: int


Result = KeyResult | Unresolved


def print_ending(leak: Leak, ending: Ending) -> None:
    for outcome in ending.replaced:
        say(f"{outcome.name}: {replaced(outcome)}")
    say_what_follows(ending.replaced)
    if ending.propagation_seconds:
        say(f"The key is stopped. {may_be_accepted(ending.propagation_seconds)}")
    elif ending.stopped:
        say("OpenRouter refuses the key now." if leak.works else "There is nothing left to stop.")
    if ending.detail:
        warn(ending.detail)
    if ending.without:
        elsewhere = leak.outside is not None or leak.owner.role is Role.OF_ANOTHER
        warn(replace_later(ending.without, elsewhere=elsewhere))


def print_after_wait(result: KeyResult) -> None:
    """Say how a key is after the wait for its propagation."""
    ending = result.ending
    if ending.rejected:
        say(f"OpenRouter rejects {result.shown} now.")
    elif ending.propagation_seconds:
        warn(f"{result.shown} is not rejected yet. {may_be_accepted(ending.propagation_seconds)}")
    else:
        warn(f"{result.shown}: {ending.detail}")


def print_summary(results: Sequence[Result]) -> None:
    """List every candidate with its verdict. On a terminal, many unrelated checksums are only counted."""
    unmatched = [result for result in results if result.verdict is KeyVerdict.NO_MATCH]
    collapse = is_terminal() and len(unmatched) > _UNMATCHED_ON_A_TERMINAL
    say(f"{len(results)} candidates:")
    for result in results:
        if isinstance(result, KeyResult):
            note = result.leak.owner.target or result.leak.name
        elif result.verdict is not KeyVerdict.NO_MATCH:
            note = ""  # the reason was printed above
        elif collapse:
            continue
        else:
            note = result.detail
        say(f"  {result.shown:<19}  {result.verdict.replace('_', ' '):<12}  {note}".rstrip())
    if collapse:
        say(f"  {len(unmatched)} other strings of 64 hex digits match no key; --json lists them")


def json_document(results: Sequence[Result], *, single: bool) -> dict[str, Any]:
    """Return the document for ``--json``. If the input reports a `single` key, it is that key's.

    Fields of leaked:
        role: as in `keys`, or `management` for a management key, or `other_account`
        worked, refused: whether the key worked before, and whether OpenRouter refuses it now
        replaced, without_key: the targets that have a new key, and those that may have no working
            key now
        propagation_seconds: for how long OpenRouter may still accept the stopped key
        verdict: [what became of the candidate](runbook.md#verdicts-of-rotator-leaked): `rejected`,
            `propagating`, `not_stopped`, `unidentified`, `not_checked` or `no_match`
        other_candidates: the hashes beside keys, and the candidates that were not identified as a
            key. Each has `candidate` (masked), `verdict`, `key` and `detail`; a hash of a known key
            has all the fields of a key
    """
    keys, others = [], []
    for result in results:
        if isinstance(result, KeyResult) and not result.incidental:
            keys.append(_key_fields(result))
        elif isinstance(result, KeyResult):
            others.append({"candidate": result.shown, **_key_fields(result)})
        else:
            fields = {"key": None, "detail": result.detail, "verdict": str(result.verdict)}
            others.append({"candidate": result.shown, **fields})
    head = keys[0] if single and len(keys) == 1 else {"keys": keys}
    return {**head, "other_candidates": others}


def _key_fields(result: KeyResult) -> dict[str, Any]:
    leak, ending = result.leak, result.ending
    whose_key = "management" if leak.manages else str(leak.owner.role)
    return {
        "key": result.key.hash,
        "role": "other_account" if leak.is_of_another_account else whose_key,
        "target": leak.owner.target,
        "worked": leak.works,
        "refused": ending.rejected,
        "propagation_seconds": math.ceil(ending.propagation_seconds),
        "replaced": [each.name for each in ending.replaced],
        "without_key": list(ending.without),
        "detail": ending.detail or None,
        "verdict": str(result.verdict),
    }
