"""What needs attention, and which of it is news.

Several processes look after the same targets: daemons, cron jobs, commands. Each knows how a target
was when it last looked. People hear of a trouble once for each time that it begins.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

from rotator.core.ledger.model import Failure, Warned
from rotator.core.model.actions import Finding
from rotator.core.reasons import Reason

Told = Mapping[str, Mapping[str, datetime]]
"""By subject and trouble, when people were told."""

_PERSISTENT = timedelta(hours=1)
"""A target that fails for so long needs attention; what passes by itself does not."""

_FORGOTTEN = timedelta(days=90)
"""After that, nothing is remembered of a subject that nobody looks at any more."""


@dataclass(frozen=True, slots=True)
class Seen:
    """What was wrong with a subject at one time. A subject is a target, or something of them all.

    Attributes:
        at: when that was.
        troubles: each under a name that it keeps while it lasts, whatever becomes of its text.
        formerly: by name, the other name under which the third release knows it.
        over: what people hear once none of the troubles is left that they were told of, or "".
    """

    at: datetime
    troubles: Mapping[str, str] = field(default_factory=dict)
    formerly: Mapping[str, str] = field(default_factory=dict)
    over: str = ""


def troubles_of(
    found: Iterable[Finding],
    failure: Failure | None,
    warned: Warned | None,
    now: datetime,
    safe: str,
) -> Iterator[tuple[str, str]]:
    """Yield what is wrong with one target, given for what somebody has to act, and what is safe meanwhile."""
    for each in found:
        yield f"{each.reason} {(each.key or '')[:12]}".strip(), each.sentence
    if failure is not None and now - failure.since > _PERSISTENT:
        # What a script says is the same for all targets. Other causes name each one.
        why = (
            failure.detail
            if failure.reason is Reason.HOOK_FAILED
            else "`rotator status` says more."
        )
        what = f"a change has failed for more than an hour: {failure.reason.meaning}"
        yield "failing", f"{what} {safe} rotator keeps trying. {why}"
    if warned is not None:
        since = f" {warned.since:%Y-%m-%d}" if warned.since else ""
        spent = f"${warned.spent:.2f} of ${warned.limit:g}"
        yield (
            f"limit {warned.share} of {warned.limit:g}{since}",
            f"has spent {warned.share} % of its limit: {spent}",
        )


def news(told: Told, looks: Mapping[str, Seen]) -> Iterator[tuple[str, str]]:
    """Yield the subject and the text of each trouble of which nobody was told."""
    for subject, look in sorted(looks.items()):
        known = told.get(subject, {})
        for name, text in look.troubles.items():
            if name not in known and look.formerly.get(name) not in known:
                yield subject, text
        if known and look.over and not look.troubles:
            yield subject, look.over


def after_telling(
    told: Told, looks: Mapping[str, Seen], now: datetime
) -> dict[str, dict[str, datetime]]:
    """Return what people know once they were told the news. What is over can be news again.

    A look that is older than what people were told does not show that it is over.
    """
    after: dict[str, dict[str, datetime]] = {}
    for subject in told.keys() | looks.keys():
        known, look = told.get(subject, {}), looks.get(subject)
        if look is None:
            kept = {name: at for name, at in known.items() if now - at < _FORGOTTEN}
        else:
            names = (*look.troubles, *look.formerly.values())
            lasts = {name: at for name, at in known.items() if name in names or at > look.at}
            kept = {**dict.fromkeys(names, now), **lasts}
        if kept:
            after[subject] = kept
    return after


def encode_told(told: Told) -> dict[str, Any]:
    """Return it as JSON."""
    return {
        "targets": {
            subject: {name: at.isoformat(timespec="seconds") for name, at in known.items()}
            for subject, known in told.items()
        }
    }


def decode_told(document: Mapping[str, Any]) -> Told:
    """Return what `encode_told` was given.

    Raises:
        ValueError, TypeError, KeyError, AttributeError: it is damaged.
    """
    return {
        subject: {name: datetime.fromisoformat(at) for name, at in known.items()}
        for subject, known in document["targets"].items()
    }
