"""The daemon's job for the rule for unmanaged keys, and the alerts about a pass of that rule."""

from __future__ import annotations

import logging
from collections import deque
from contextlib import suppress
from datetime import datetime, timedelta

from rotator.core.formatting import format_names, pluralize, short_hash
from rotator.core.keys.model import get_limit_period_start
from rotator.core.model.alerts import AlertSet
from rotator.core.scheduling.timestamps import parse_timestamp
from rotator.core.spending.key_alerts import UNMANAGED_SUBJECT_PREFIX, label_key
from rotator.core.spending.key_rule import NO_RECORD, KeyState, explain_disabled, has_reset
from rotator.daemon.controller.state import DaemonState
from rotator.daemon.jobs import BackgroundJob
from rotator.engine.context import Context
from rotator.engine.key_rule.enforcer import RuleEnforcer, RuleReport
from rotator.engine.observation.key_listing import AccountListing
from rotator.engine.storage.alert_record import read_alert_record
from rotator.errors import ServiceError
from rotator.wiring.removed_limits import RuleReader

_log = logging.getLogger(__name__)

RULE_FAILURE = "The rule for unmanaged keys was not fully applied"

_CAPPED_SUBJECT = "*default limit"
_LISTED_UNTIL = "until "
_MAX_LISTED_KEYS = 10
_MAX_NEWS_AGE = timedelta(days=60)
"""Shorter than the retention of sent alerts, so that no key is listed again after that."""

_OVERDUE_AFTER = timedelta(minutes=30)


class KeyRuleJob(BackgroundJob):
    """Applies the rule in a thread of its own, so that it delays no listing and no reconcile."""

    def __init__(self, state: DaemonState) -> None:
        super().__init__("unmanaged keys", self._apply, state.watchdog)
        self.read_rule = RuleReader(state.config).read
        self._state = state
        self._listings: deque[tuple[AccountListing, bool]] = deque()
        self._report = RuleReport()

    def submit(self, listing: AccountListing, *, is_resync: bool) -> None:
        self._listings.append((listing, is_resync))
        self.start()

    def continue_pending(self) -> None:
        """Start a pass without a new listing, because a large account is rarely listed."""
        if self._report.pending:
            self.start()

    def _apply(self) -> None:
        state = self._state
        previous = self._report
        keys = previous.keys
        has_resync = False
        while self._listings:
            listing, is_resync = self._listings.popleft()
            # Only a resync lists the workspaces that no target uses.
            listed = {key.workspace_id for key in listing.keys.values()}
            keys = {key.hash: key for key in keys.values() if key.workspace_id not in listed}
            keys = dict(listing.keys) if listing.is_complete else keys | dict(listing.keys)
            if is_resync:
                has_resync = True
                previous.skipped.clear()
        if (context := state.context) is None or not state.may_act():
            return
        enforcer = RuleEnforcer(context, self.read_rule, skipped=previous.skipped)
        # Half of each minute's writes stay free, so that sign-ups can still skip the spacing.
        seconds = state.config.daemon.watch.total_seconds() / 2
        self._report = report = enforcer.run(keys, is_resync=has_resync, seconds=seconds)
        if report.error and report.error != previous.error:
            _log.error("%s, will retry: %s", RULE_FAILURE, report.error)
        now = context.clock.now()
        state.key_rule_error = report.error
        state.disabled_keys = tuple(
            (key.name, why)
            for key in report.keys.values()
            if (why := explain_disabled(key, report.records.get(key.hash, NO_RECORD), now))
        )
        if state.config.notify is not None:
            state.key_rule_alerts = collect_rule_alerts(context, report)


def collect_rule_alerts(context: Context, report: RuleReport) -> dict[str, AlertSet]:
    """Return the alerts about disabled keys, newly capped keys and a failure, by subject."""
    now = context.clock.now()
    alerts = {}
    for key in report.keys.values():
        record = report.records.get(key.hash, NO_RECORD)
        if not (why := explain_disabled(key, record, now)):
            continue
        name = f"{record.state} {record.since:%Y-%m-%d %H:%M:%S}"
        if record.state is KeyState.DISABLED and has_reset(key, record.since, now - _OVERDUE_AFTER):
            name += " overdue"
            why = "is still disabled, although its limit has reset: run `rotator run --once`"
        subject = f"{UNMANAGED_SUBJECT_PREFIX}disabled {short_hash(key.hash)}"
        alerts[subject] = AlertSet(record.since, {name: f"Unmanaged key {label_key(key)} {why}"})
    if report.error:
        text = f"{RULE_FAILURE}: {report.error}"
        alerts["*key rule"] = AlertSet(now, {str(now.date()): text})
    if report.records:
        with suppress(ServiceError):  # The next pass lists the same keys.
            alerts |= _collect_capped_keys(context, report, now)
    return alerts


def _collect_capped_keys(
    context: Context, report: RuleReport, now: datetime
) -> dict[str, AlertSet]:
    """Return today's alert about the keys that no notification has listed yet.

    The alert is named after the day. Its second name records up to when it lists the keys.
    """
    sent = read_alert_record(context.ledgers)[0].sent.get(_CAPPED_SUBJECT, {})
    today = str(now.date())
    marks = (name.removeprefix(_LISTED_UNTIL) for name in sent if name.startswith(_LISTED_UNTIL))
    # If two daemons have left a mark, only one has sent its list.
    listed_until = min(map(parse_timestamp, marks), default=now - _MAX_NEWS_AGE)
    capped = {
        label_key(key): record.capped_at
        for key in report.keys.values()
        if (record := report.records.get(key.hash, NO_RECORD)).capped_at > listed_until
        if record.limits and key.limit is not None
    }
    if not capped or today in sent:
        return {}
    names = format_names(capped, _MAX_LISTED_KEYS)
    text = f"{pluralize(len(capped), 'unmanaged key')} got the default limit: {names}"
    mark = _LISTED_UNTIL + max(capped.values()).isoformat()
    midnight = get_limit_period_start("daily", now)
    return {_CAPPED_SUBJECT: AlertSet(midnight, {today: text}, legacy_names={today: mark})}
