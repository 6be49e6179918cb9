"""Prints the decision table of `plan_step`, which is stored in `key_rule_steps.md`."""

from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta

from rotator.core.keys.model import IssuedKey, KeyLimit, SpendCounters
from rotator.core.spending.key_rule import (
    NO_RECORD,
    KeyRecord,
    KeyRule,
    KeyState,
    RuleStep,
    plan_step,
)
from tests.support.samples.builders import DAY, HOUR, NOW, A, issued, marked

MINUTE = timedelta(minutes=1)
MIDNIGHT = NOW + 12 * HOUR
RULE = KeyRule(50.0, "daily", disables=True)
DEFAULT_LIMIT = KeyLimit(50.0, "daily", include_byok=False)


def key(limit: float | None = 50.0, *, spent: float = 10.0, **changes) -> IssuedKey:
    """Build an unmanaged key that has spent an amount today, and nothing before."""
    fields = {
        "name": "unmanaged",
        "limit": limit,
        "limit_reset": None if limit is None else "daily",
        "credits": SpendCounters(spent, spent, spent, spent),
    }
    return issued(A, **fields | changes)


def capped(state: KeyState = KeyState.UNTOUCHED, ago: timedelta = 30 * MINUTE) -> KeyRecord:
    """Build the record of a key that has the default limit, and has been in a state for a while."""
    record = KeyRecord(limits=(DEFAULT_LIMIT,), changed_at=NOW - 30 * MINUTE)
    return record if state is KeyState.UNTOUCHED else replace(record, state=state, since=NOW - ago)


OFF_AT_LIMIT = key(spent=60, disabled=True)
SPARED = replace(capped(KeyState.EXEMPT), limits=())
DISABLED_AGAIN = replace(capped(KeyState.REVOKED), disabled_again_at=NOW - MINUTE)

STATES: dict[str, tuple[IssuedKey, KeyRecord]] = {
    "no limit": (key(None), NO_RECORD),
    "no limit, off by an operator": (key(None, disabled=True), NO_RECORD),
    "no limit, expired": (key(None, expires_at=NOW - DAY), NO_RECORD),
    "no limit, created by rotator": (key(None, name=marked()), NO_RECORD),
    "unknown limit": (key(None, limits_known=False), NO_RECORD),
    "own limit": (key(20), NO_RECORD),
    "own limit, reached": (key(20, spent=20), NO_RECORD),
    "own lifetime limit, reached": (key(20, spent=20, limit_reset=None), NO_RECORD),
    "own limit of $0": (key(0), NO_RECORD),
    "capped": (key(), capped()),
    "capped, limit changed by an operator": (key(30), capped()),
    "capped, limit removed by an operator": (key(None), capped()),
    "capped, at its limit": (key(spent=60), capped()),
    "off by an operator, below its limit": (key(disabled=True), capped()),
    "off by an operator, at its limit": (OFF_AT_LIMIT, capped()),
    "off by the rule": (OFF_AT_LIMIT, capped(KeyState.DISABLED)),
    "off by the rule, limit raised by an operator": (
        replace(OFF_AT_LIMIT, limit=100.0),
        capped(KeyState.DISABLED),
    ),
    "off by the rule, expired": (
        replace(OFF_AT_LIMIT, expires_at=NOW - MINUTE),
        capped(KeyState.DISABLED),
    ),
    "off by the rule, enabled in the console": (key(spent=60), capped(KeyState.DISABLED)),
    "enabled by `keys enable` at its limit": (key(spent=60), capped(KeyState.EXEMPT)),
    "enabled by `keys enable`, at a higher limit": (key(100, spent=100), SPARED),
    "revoked": (OFF_AT_LIMIT, capped(KeyState.REVOKED)),
    "revoked, enabled by a late request": (key(), capped(KeyState.REVOKED)),
    "revoked yesterday": (OFF_AT_LIMIT, replace(capped(), since=NOW - DAY)),
    "revoked, disabled again": (OFF_AT_LIMIT, DISABLED_AGAIN),
    "revoked yesterday, disabled again, enabled in the console": (
        key(),
        replace(DISABLED_AGAIN, state=KeyState.UNTOUCHED, since=NOW - DAY),
    ),
    "in doubt": (OFF_AT_LIMIT, capped(KeyState.IN_DOUBT)),
    "in doubt, enabled in the console": (key(), capped(KeyState.IN_DOUBT)),
}


@dataclass(frozen=True)
class Condition:
    """The other arguments of `plan_step`."""

    rule: KeyRule | None = RULE
    now: datetime = NOW
    hold: timedelta = timedelta()
    restored_at: datetime | None = None


CONDITIONS = {
    "nothing": Condition(),
    "10 minutes before the reset": Condition(now=MIDNIGHT - 10 * MINUTE),
    "10 minutes after the reset": Condition(now=MIDNIGHT + 10 * MINUTE),
    "an hour after the reset": Condition(now=MIDNIGHT + HOUR),
    "the default is $70": Condition(replace(RULE, limit=70.0)),
    "the rule does not disable": Condition(replace(RULE, disables=False)),
    "the key is excepted": Condition(replace(RULE, exceptions=frozenset({A}))),
    "the rule has ended": Condition(KeyRule()),
    "the rule has ended, within the hold": Condition(KeyRule(), hold=HOUR),
    "`uninstall`": Condition(KeyRule(keeps_limits=True)),
    "no rule": Condition(None),
    "no rule, an hour after the reset": Condition(None, MIDNIGHT + HOUR),
    "the store was restored": Condition(restored_at=NOW - MINUTE),
}


def plan(state: str, condition: str) -> RuleStep | None:
    """Return the step for one cell of the table."""
    given = CONDITIONS[condition]
    return plan_step(
        given.rule, *STATES[state], given.now, given.hold, restored_at=given.restored_at
    )


def _describe(step: RuleStep | None, record: KeyRecord) -> str:
    if step is None:
        return "-"
    if step.limit is not None:
        change = "remove limit" if step.limit.amount is None else f"limit ${step.limit.amount:g}"
    elif step.disabled is not None:
        change = "**disable**" if step.disabled else "**enable**"
    else:
        change = "forget limit" if step.result.limits != record.limits else "record"
    return change if step.result.state is record.state else f"{change}: `{step.result.state}`"


def render_steps() -> str:
    """Return a Markdown table of the step for each key state and condition."""
    lines = [" | ".join(("| the key", *CONDITIONS)) + " |", "|---" * (len(CONDITIONS) + 1) + "|"]
    for state, (_, record) in STATES.items():
        cells = [_describe(plan(state, condition), record) for condition in CONDITIONS]
        lines.append(f"| {' | '.join((state, *cells))} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    print(render_steps(), end="")
