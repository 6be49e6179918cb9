"""What needs attention, and which of it is news.

Several processes look after the same targets: daemons, cron jobs, commands. Each knows how a target
was when it last looked. People hear of a trouble once for each time that it begins.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

from rotator.core.ledger.model import FailureRecord, LimitWarning
from rotator.core.model.actions import Finding
from rotator.core.reasons import Reason

SentAlerts = Mapping[str, Mapping[str, datetime]]
"""By subject and trouble, when people were told."""

_FAILURE_ALERT_DELAY = timedelta(hours=1)
"""A target that fails for so long needs attention; what passes by itself does not."""

_SENT_ALERT_RETENTION = timedelta(days=90)
"""After that, nothing is remembered of a subject that nobody looks at any more."""


@dataclass(frozen=True, slots=True)
class AlertSet:
    """What was wrong with a subject at one time. A subject is a target, or something of them all.

    Attributes:
        observed_at: when that was.
        alerts: each under a name that it keeps while it lasts, whatever becomes of its text.
        legacy_names: by name, the other name under which the third release knows it.
        resolved_message: what people hear once none of the troubles is left that they were told of, or "".
    """

    observed_at: datetime
    alerts: Mapping[str, str] = field(default_factory=dict)
    legacy_names: Mapping[str, str] = field(default_factory=dict)
    resolved_message: str = ""


def build_target_alerts(
    found: Iterable[Finding],
    failure: FailureRecord | None,
    warned: LimitWarning | None,
    now: datetime,
    safe: str,
) -> Iterator[tuple[str, str]]:
    """Yield what is wrong with one target, given for what somebody has to act, and what is safe meanwhile."""
    for each in found:
        yield f"{each.reason} {(each.key or '')[:12]}".strip(), each.sentence
    if failure is not None and now - failure.since > _FAILURE_ALERT_DELAY:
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


def find_new_alerts(told: SentAlerts, looks: Mapping[str, AlertSet]) -> Iterator[tuple[str, str]]:
    """Yield the subject and the text of each trouble of which nobody was told."""
    for subject, look in sorted(looks.items()):
        known = told.get(subject, {})
        for name, text in look.alerts.items():
            if name not in known and look.legacy_names.get(name) not in known:
                yield subject, text
        if known and look.resolved_message and not look.alerts:
            yield subject, look.resolved_message


def mark_alerts_sent(
    told: SentAlerts, looks: Mapping[str, AlertSet], now: datetime
) -> dict[str, dict[str, datetime]]:
    """Return what people know once they were told the news. What is over can be news again.

    A look that is older than what people were told does not show that it is over.
    """
    after: dict[str, dict[str, datetime]] = {}
    for subject in told.keys() | looks.keys():
        known, look = told.get(subject, {}), looks.get(subject)
        if look is None:
            kept = {name: at for name, at in known.items() if now - at < _SENT_ALERT_RETENTION}
        else:
            names = (*look.alerts, *look.legacy_names.values())
            lasts = {
                name: at for name, at in known.items() if name in names or at > look.observed_at
            }
            kept = {**dict.fromkeys(names, now), **lasts}
        if kept:
            after[subject] = kept
    return after


def encode_sent_alerts(told: SentAlerts) -> dict[str, Any]:
    """Return it as JSON."""
    return {
        "targets": {
            subject: {name: at.isoformat(timespec="seconds") for name, at in known.items()}
            for subject, known in told.items()
        }
    }


def decode_sent_alerts(document: Mapping[str, Any]) -> SentAlerts:
    """Return what `encode_sent_alerts` was given.

    Raises:
        ValueError, TypeError, KeyError, AttributeError: it is damaged.
    """
    return {
        subject: {name: datetime.fromisoformat(at) for name, at in known.items()}
        for subject, known in document["targets"].items()
    }
