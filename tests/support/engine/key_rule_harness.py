"""An account in which several processes apply the rule for unmanaged keys."""

from contextlib import suppress
from copy import replace
from datetime import timedelta

from rotator.core.keys.model import NewKeySpec, SpendCounters, get_limit_period_end
from rotator.core.spending.key_rule import KeyRule
from rotator.engine.key_rule.change import keep_disabled
from rotator.engine.key_rule.enforcer import RuleEnforcer
from rotator.engine.storage.key_records import may_enable_later
from rotator.errors import TransientError
from tests.support.engine.harness import PATH, EngineHarness, Process
from tests.support.engine.invariants import FIELD
from tests.support.fakes.faults import ProcessDeath

RULE = KeyRule(50.0, "daily", disables=True)


class Account:
    """A target's key and an unmanaged key, which have both spent more than the default limit."""

    def __init__(self) -> None:
        self.harness = harness = EngineHarness()
        self.clock = harness.clock
        self.keys = harness.account
        # The harness's checker forbids every change of a key that no target has.
        self.keys.on_make = self.keys.on_disable = self.keys.on_enable = lambda _: None
        harness.checker.before_call = lambda *_: None
        harness.checker.check = harness.late.after_each = lambda: None
        self.first, self.second, self.operator = (Process(harness, name) for name in "abc")
        self.key = self.keys.make(NewKeySpec("unmanaged")).key.hash
        owned = self.keys.make(NewKeySpec("owned"))
        harness.vault.put(PATH, {FIELD: owned.secret.reveal()})
        self.owned = self.keys.change(owned.key.hash, credits=SpendCounters(60, 60, 60, 60))
        self.rule = RULE
        self.is_revoked = False
        self.enabled_after_revocation = []
        self.begin_day(spent=60)

    @property
    def state(self) -> tuple[float | None, bool]:
        key = self.keys.keys[self.key]
        return key.limit, key.disabled

    def begin_day(self, spent: float) -> None:
        now = self.clock.now()
        self.clock.advance(get_limit_period_end("daily", now) - now + timedelta(hours=1))
        self.keys.change(self.key, credits=SpendCounters(60, spent, 60, 60), limit_remaining=None)

    def run(self, process: Process, *, is_resync: bool = False):
        try:
            enforcer = RuleEnforcer(process.context, lambda: self.rule)
            return enforcer.run(dict(self.keys.keys), is_resync=is_resync)
        except ProcessDeath:
            return process.boot()

    def revoke(self) -> None:
        """Revoke the key as the commands do. After their failure, the rule must still not undo that."""
        key = self.keys.set_disabled(self.key, True)
        with suppress(TransientError):
            if may_enable_later(self.operator.context, key, has_rule=True):
                keep_disabled(self.operator.context, self.key)
            self.keys.on_enable = self.enabled_after_revocation.append
        self.is_revoked = True

    def converge(self, limit: float | None, *, disabled: bool) -> None:
        for _ in range(4):
            self.run(self.first)
            self.clock.advance(timedelta(minutes=25))
        owned = self.keys.keys[self.owned.hash]
        assert (owned.limit, owned.disabled) == (None, False)
        assert self.state[1] if self.is_revoked else self.state == (limit, disabled)

    def live(self) -> None:
        self.converge(50, disabled=True)
        self.begin_day(spent=0)
        self.converge(50, disabled=False)
        self.rule = replace(RULE, limit=70.0)
        self.converge(70, disabled=False)
        self.rule = KeyRule()
        self.converge(None, disabled=False)

    def interleave(self, number: int, *, second_daemon: bool, revocation: bool) -> None:
        """Let others act just before the first daemon's call with this number takes effect."""
        faults = self.first.faults
        pending = [number]

        def act() -> None:
            pending.clear()
            if second_daemon:
                self.run(self.second)
            if revocation:
                self.revoke()

        def intercept(_service, _name, _is_write, effect):
            if pending and len(faults.calls) >= number:
                act()
            return effect()

        faults.intercept = intercept
