"""The unmanaged keys of a run that has the rule: their spending, and what operators do to them."""

import random
from copy import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from rotator.core.keys.model import RESET_LAG, KeyLimit, NewKeySpec, get_limit_period_end
from rotator.engine.actions.direct import set_key_disabled
from rotator.engine.key_rule.change import keep_disabled
from rotator.engine.key_rule.enforcer import RuleEnforcer
from rotator.engine.storage.key_records import may_enable_later
from tests.simulation.key_rule_invariants import RuleChecker
from tests.support.engine.invariants import FIELD

if TYPE_CHECKING:
    from rotator.core.target import Target
    from rotator.engine.observation.key_listing import AccountListing
    from rotator.engine.operations.operation import Operation
    from tests.simulation.run import Process, Simulation

_PASS_SECONDS = 30.0
_SPEND_SECONDS = 1500.0
_RETRY_SECONDS = 200.0


class UnmanagedKeys:
    """Three keys that spend their daily limits within hours, and the rule's passes over them.

    Attributes:
        rule: the rule in every configuration file, which a process reads before each change.
        values: the keys' plaintexts, by hash. A key leaves when it is pasted into a secret.
    """

    def __init__(self, sim: Simulation) -> None:
        assert sim.scenario.rule is not None
        self._sim = sim
        self._rng = random.Random(f"{sim.scenario.seed}/unmanaged")
        self.rule = sim.scenario.rule
        steps = [abs(step.seconds) for step in sim.scenario.injections if step.category == "clock"]
        self.checker = RuleChecker(sim.checker, timedelta(seconds=sum(steps)))
        self.values: dict[str, str] = {}
        with sim.checker.operator_action():
            for limit in (None, None, 20.0):
                minted = sim.account.make(
                    NewKeySpec("unmanaged", limit=limit, limit_reset="daily" if limit else None)
                )
                self.values[minted.key.hash] = minted.secret.reveal()
                sim.checker.console_keys.add(minted.key.hash)
                self._book(minted.key.hash, 0.0)
        self._spend()
        self._schedule_reset()

    def apply_rule(self, process: Process, listing: AccountListing, *, is_resync: bool) -> None:
        """Run one pass, as the daemon does after a listing."""
        enforcer = RuleEnforcer(process.context, lambda: self.rule)
        self.checker.begin_pass(process.holder, {target.name for target in process.targets})
        process.faults.is_in_rule = True
        report = enforcer.run(listing.keys, is_resync=is_resync, seconds=_PASS_SECONDS)
        process.faults.is_in_rule = False
        self.checker.check_report(process.holder, report, process.clock.now())

    # Spending.

    def _book(self, key_hash: str, amount: float, *, is_new_day: bool = False) -> None:
        key = self._sim.account.keys[key_hash]
        daily = (0.0 if is_new_day else key.credits.daily or 0.0) + amount
        total = (key.usage or 0.0) + amount
        self._sim.account.change(
            key_hash,
            usage=total,
            credits=replace(key.credits, total=total, daily=daily),
            limit_remaining=None if key.limit is None else key.limit - daily,
        )

    def _spend(self) -> None:
        """Let each working key spend, until the faults stop."""
        sim = self._sim
        for key_hash in self.values:
            if sim.account.accepts(key_hash) and not sim.account.keys[key_hash].is_limit_exhausted:
                self._book(key_hash, self._rng.choice((0.0, 10.0, 30.0)))
        if sim.scheduler.elapsed + _SPEND_SECONDS < sim.scenario.duration:
            sim.scheduler.schedule(_SPEND_SECONDS, self._spend)

    def _schedule_reset(self) -> None:
        """Reset the daily counters a few minutes after the next midnight, as OpenRouter does."""
        scheduler = self._sim.scheduler
        now = scheduler.now()
        resets_at = get_limit_period_end("daily", now) + RESET_LAG * self._rng.random()
        scheduler.schedule((resets_at - now).total_seconds(), self._reset)

    def _reset(self) -> None:
        for key in tuple(self._sim.account.keys.values()):
            if key.credits.daily is not None:
                self._book(key.hash, 0.0, is_new_day=True)
        self._schedule_reset()

    # Operator actions.

    def perform(self, name: str, target: Target, rng: random.Random) -> bool:
        """Perform one of `RULE_ACTIONS`. Return False if there was nothing to apply it to."""
        sim = self._sim
        if name == "change_rule":
            self.rule = replace(
                self.rule, limit=rng.choice((30.0, 80.0, 200.0)), disables=rng.random() < 0.7
            )
            return True
        hashes = [key for key in self.values if key not in self.checker.revoking]
        if not hashes:
            return False
        # Prefer the key of the latest change, which may be under way, because the races need that.
        changed = [event.key_hash for _, event in sim.trail.lines if event.key_hash in hashes]
        key_hash = changed[-1] if changed and rng.random() < 0.8 else rng.choice(hashes)
        if name == "revoke_unmanaged":
            self.checker.revoking.add(key_hash)
            self._revoke(target, key_hash)
            return True
        with sim.checker.operator_action():
            if name == "raise_limit":
                limit = (sim.account.keys[key_hash].limit or 0.0) + 40.0
                sim.account.set_limit(key_hash, KeyLimit(limit, "daily", include_byok=False))
            elif name == "enable_unmanaged":
                sim.account.set_disabled(key_hash, disabled=False)
            else:
                sim.checker.rotation_requests[target.name] += 1
                path = target.secret.path
                fields = sim.vault.current(path) or {}
                sim.vault.put(path, {**fields, FIELD: self.values.pop(key_hash)})
        return True

    def _revoke(self, target: Target, key_hash: str) -> None:
        """Run `rotator keys disable`, and run it again until it succeeds, as its error advises."""
        if key_hash in self.checker.revoked_at:
            return

        def work(command: Operation) -> None:
            context = command.context
            if (key := context.issuer.get(key_hash)) is None:
                return
            set_key_disabled(context, key, disabled=True, by=command.operator)
            if may_enable_later(context, key, has_rule=True):
                keep_disabled(context, key_hash)
            self.checker.revoked_at.setdefault(key_hash, self._sim.scheduler.now())

        self._sim.command(target, work).faults.is_in_rule = True
        self._sim.scheduler.schedule(_RETRY_SECONDS, partial(self._revoke, target, key_hash))
