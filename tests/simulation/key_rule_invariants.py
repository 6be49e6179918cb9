"""The invariants of the rule for unmanaged keys.

1. No revoked key is enabled.
2. No target's key is changed.
3. No key that the rule has disabled stays off past its reset, unless a pass reports that.

OpenRouter has no conditional requests, so the checker exempts exactly these races:

* A request to enable a key outlasted its claim, and took effect after a revocation. The rule must
  then disable the key again.
* A request took longer than `_LATE_REQUEST_PERIOD`, on a clock that may have been changed. The rule
  cannot tell its effect from a change in the console, and treats the key as unrevoked from then on.
* A target received the key after the pass had begun.
"""

from collections import Counter
from dataclasses import dataclass
from datetime import datetime, timedelta

from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import get_limit_period_end
from rotator.core.spending.key_rule import NO_RECORD, KeyState, RuleReport, explain_disabled
from tests.simulation.invariants import SimulationChecker
from tests.simulation.ports import STALE_BY
from tests.support.engine.invariants import BrokenInvariantError

_LATE_REQUEST_PERIOD = timedelta(minutes=50)
"""The hour for which the rule expects a late request, minus a claim and the usual skew."""

_MAX_ENABLING_DELAY = timedelta(minutes=20)
"""The time from a reset until the key is due: the counters' lag, and the replicas' usual skew."""


@dataclass(frozen=True, slots=True)
class _Pass:
    """When a process began its latest pass, and the targets in its configuration."""

    began_at: datetime
    file: set[str]


class RuleChecker:
    """Checks each change that the rule makes, and the report of each pass.

    Attributes:
        revoking: the keys that an operator has begun to revoke.
        revoked_at: when the revocation of each key succeeded.
        off_since: when the rule disabled each key that nobody has enabled since.
        changes: how many times the rule has limited, disabled and enabled a key.
    """

    def __init__(self, checker: SimulationChecker, clock_error: timedelta) -> None:
        """`clock_error` is the sum of the scenario's clock changes."""
        self._checker = checker
        self._account = checker.account
        self._clock_error = clock_error
        self.revoking: set[str] = set()
        self.revoked_at: dict[str, datetime] = {}
        self.off_since: dict[str, datetime] = {}
        self.changes: Counter[str] = Counter()
        self._passes: dict[str, list[_Pass]] = {}
        self._held_since: dict[tuple[str, str, str | None], datetime] = {}
        self._beyond_repair: set[str] = set()
        self._in_doubt: set[str] = set()
        checker.on_key_change = self._before_change
        checker.on_vault_change = self._record_holders
        self._record_holders()

    def begin_pass(self, holder: str, file: set[str]) -> None:
        self._passes.setdefault(holder, []).append(_Pass(self._account.now(), file))

    def _record_holders(self) -> None:
        """Record since when each target has had its ledger, and each key in its ledger or secret."""
        checker = self._checker
        held = set()
        for name, target in checker.all_targets.items():
            held.add((name, "secret", checker.served_hash(target.secret.path)))
            if (ledger := checker.readable_ledger(name)) is not None:
                held.add((name, "ledger", None))
                held |= {(name, "ledger", key.hash) for key in ledger.list_tracked_keys()}
        now = self._account.now()
        self._held_since = {entry: self._held_since.get(entry, now) for entry in held}

    def _find_owner(self, key_hash: str, current: _Pass) -> str | None:
        """Return a target that has had the key throughout a pass, where the pass could see it."""

        def has_held(*entry: str | None) -> bool:
            since = self._held_since.get(entry)
            return since is not None and since < current.began_at - STALE_BY

        if (marker := parse_marker(self._account.keys[key_hash].name)) is not None:
            return marker.target
        for name in self._checker.all_targets:
            is_known = name in current.file or has_held(name, "ledger", None)
            if has_held(name, "ledger", key_hash) or (
                is_known and has_held(name, "secret", key_hash)
            ):
                return name
        return None

    def _before_change(self, key_hash: str, change: str) -> None:
        """Check a change of a key by anybody, just before it takes effect."""
        checker = self._checker
        sent, now = checker.sent, self._account.now()
        was_off = self._account.keys[key_hash].disabled
        if change == "enable":
            self.off_since.pop(key_hash, None)
        if not checker.is_without_target() or sent.holder not in self._passes:
            return
        self.changes[change] += 1
        current = [each for each in self._passes[sent.holder] if each.began_at <= sent.at][-1]
        if (owner := self._find_owner(key_hash, current)) is not None:
            raise BrokenInvariantError(f"the rule changed a target's key: {change} for {owner}")
        delay = now - sent.at
        # A request is sent in the first half of its claim.
        has_outlasted_claim = delay >= checker.claim_timeout / 2
        is_forgotten = has_outlasted_claim and delay + self._clock_error > _LATE_REQUEST_PERIOD
        if change == "disable" and not was_off and not is_forgotten:
            self.off_since[key_hash] = now
        revoked_at = self.revoked_at.get(key_hash)
        if change == "enable" and revoked_at is not None and key_hash not in self._beyond_repair:
            if sent.at >= revoked_at or not has_outlasted_claim:
                raise BrokenInvariantError(f"a revoked key is enabled: {key_hash[:8]}")
            if is_forgotten:
                self._beyond_repair.add(key_hash)

    def _find_due_times(self) -> dict[str, datetime]:
        """Return when each key that is still the rule's to enable is due for that, by hash."""
        return {
            key_hash: get_limit_period_end("daily", since) + _MAX_ENABLING_DELAY
            for key_hash, since in self.off_since.items()
            if key_hash in self._account.keys and key_hash not in self.revoking
            if key_hash not in self._checker.put_at
        }

    def check_report(self, holder: str, report: RuleReport, now: datetime) -> None:
        """Check that a pass explains each key that it left off past its reset, or reports an error."""
        for key_hash, due_at in self._find_due_times().items():
            # A key is missing if OpenRouter has denied that it exists. Convergence covers that.
            key = report.keys.get(key_hash)
            if key is None or self._passes[holder][-1].began_at < due_at:
                continue
            record = report.records.get(key_hash, NO_RECORD)
            if record.state is KeyState.IN_DOUBT:
                self._in_doubt.add(key_hash)
            if key.disabled and not report.error and not explain_disabled(key, record, now):
                raise BrokenInvariantError(
                    f"a key is off past its reset, unreported: {key_hash[:8]}"
                )

    def why_not_converged(self) -> str | None:
        """Return why the unmanaged keys are not in their final state yet, or None."""
        for key_hash in sorted(self.revoking - self._beyond_repair):
            if key_hash not in self.revoked_at or self._account.accepts(key_hash):
                return f"a revoked key is enabled: {key_hash[:8]}"
        for key_hash in self._find_due_times():  # so the run lasts until the next reset
            if key_hash not in self._in_doubt:
                return f"{key_hash[:8]} is still off"
        return None
