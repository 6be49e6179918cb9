"""How a command ended for one target."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum

from rotator.core.keys.leak_response import BY_HAND
from rotator.core.reasons import Reason
from rotator.engine.reconcile import Report


class Verdict(StrEnum):
    """How a command ended for one target: the ``result`` of its ``--json``."""

    DONE = "done"
    """the keys in `disabled` are disabled; the customer is as you asked"""
    ROTATED = "rotated"
    """Vault serves `new`. `old` is null for a first key"""
    ROLLED_BACK = "rolled_back"
    """Vault serves `new`, the older key, again, and `old` retires"""
    ADOPTED = "adopted"
    """rotator manages this key now"""
    UNCHANGED = "unchanged"
    """it was like that before"""
    HELD = "held"
    """after `rotate --all`: the target is on hold, and was skipped"""
    ATTENTION = "attention"
    """something needs attention first. After `member suspend`: the keys are off, but the customers'
    list could not be changed
    """
    FAILED = "failed"
    """it was refused, or not done in time"""


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a command ended for one target.

    Attributes:
        name: the target's.
        verdict: in one word.
        old: hash of the key that was served before, or None.
        new: hash of the key that Vault serves now, if that was asked for and is done.
        version: the secret's version that serves it.
        reason: a stable code if it was not done.
        detail: one line on that, or on what else a person should know.
        keys: hashes of the old keys that are disabled now, if that was asked for.
        elsewhere: how the leaked key was replaced in other targets that served it, too.
        until: how long the former key stays on at least; of an old key or a customer's that is off, when it
            is deleted.
        propagation_seconds: for how long OpenRouter may still accept the keys in `keys`.
    """

    name: str
    verdict: Verdict
    old: str | None = None
    new: str | None = None
    version: int | None = None
    reason: Reason | None = None
    detail: str = ""
    keys: tuple[str, ...] = ()
    elsewhere: tuple[Outcome, ...] = ()
    until: datetime | None = None
    propagation_seconds: int = 0


def may_work(why: str) -> str:
    """Say that keys may not be off that should be, and what to do."""
    return f"its keys may still work: {why.rstrip('.')}. {BY_HAND}"


def why_of(report: Report) -> str:
    """Return in one line what prevents it."""
    if report.put_off:
        return report.put_off
    if report.failure is not None:
        return report.failure.reason.because(report.failure.detail)
    chosen = report.plan
    if chosen is None:
        return "nothing could be observed"
    return chosen.findings[0].sentence if chosen.findings else chosen.reason.meaning
