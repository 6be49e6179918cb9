"""A customer with $50 and a "New key" button, beside a daemon or scheduled runs."""

from contextlib import suppress
from copy import replace
from datetime import timedelta

from rotator.core.keys.attachments import Attachment, AttachmentKind
from rotator.core.keys.guardrail_policies import PolicyAssignment, PolicySummary
from rotator.core.keys.model import KeyLimit
from rotator.core.model.request import OperatorRequest
from rotator.core.target import KeySettings, RotationPolicy
from rotator.engine.reconcile import reconcile
from rotator.engine.resync import resync
from rotator.errors import ServiceError
from rotator.sandbox.openrouter import Deviations
from tests.support.engine.harness import target
from tests.support.engine.year import Year
from tests.support.fakes.sandbox import SandboxIssuer
from tests.support.samples.builders import DAY, MINUTE

NAME = "customers/acme"
CONFIGURED = {
    "monthly": KeySettings(limit=50.0, limit_reset="monthly"),
    "prepaid": KeySettings(limit=50.0, limit_reset="never"),
}
BUDGETS = {"guardrail": "monthly", "default guardrail": "monthly", "lifetime guardrail": None}
POLICY = Attachment(AttachmentKind.BUDGET_POLICY, "budget")
KINDS = [*CONFIGURED, "console", *BUDGETS]


class BudgetIssuer(SandboxIssuer):
    """Adds one budget policy, which every key has or inherits."""

    def __init__(self, customer):
        super().__init__(customer.account, customer.management_key, customer.daemon.faults)
        self.customer = customer

    def list_policies(self, workspace, seconds):
        budget = self.customer.budget
        is_default = self.customer.kind == "default guardrail"
        listed = (PolicySummary(POLICY, True, is_default=is_default, budget=budget),)
        return self._call("list_policies", lambda: listed if budget else ())

    def policy_assignment(self, key_hash, kind, workspace, seconds):
        own = frozenset() if self.customer.kind == "default guardrail" else frozenset({POLICY})
        return self._call("policy_assignment", lambda: PolicyAssignment(own))

    def assign_policy(self, key_hash, policy, workspace, seconds):
        self._call("assign_policy", lambda: None, is_write=True)


class Customer(Year):
    """`kind` says where the limit is from. OpenRouter shows spending four minutes late."""

    def __init__(self, kind="monthly", name=NAME):
        key = CONFIGURED.get(kind, KeySettings())
        policy = RotationPolicy(every=300 * DAY, grace=4 * DAY)
        super().__init__((target(name, key=key, policy=policy),), {name: 0.0})
        self.kind = kind
        self.budget = KeyLimit(50.0, BUDGETS[kind], False) if kind in BUDGETS else None
        self.poll_interval = MINUTE
        self.run()
        if kind == "console":
            self.edit(50.0, limit_reset="monthly")
        self.account.deviations = Deviations(spending_lag_seconds=240)
        self.wait(2)

    def _connect(self):
        self.daemon.context = replace(self.daemon.context, issuer=BudgetIssuer(self))

    def _poll_and_reconcile(self):
        self._connect()
        with suppress(ServiceError):  # The daemon lists the keys again at its next poll.
            super()._poll_and_reconcile()

    @property
    def target(self):
        return self.harness.targets[0]

    @property
    def served(self):
        return self.harness.served_hash()

    @property
    def limit(self):
        return self.account._keys[self.served].limit

    @property
    def ledger(self):
        return self.harness.ledger(self.target.name)

    def list_working_keys(self):
        return [key for key in list(self.account._keys)[1:] if self.account.works(key)]

    def change(self, **fields):
        self.configure(replace(self.target, **fields))

    def edit(self, limit, **more):
        bearer = f"Bearer {self.management_key}"
        self.account.update_key(bearer, self.served, {"limit": limit, **more})

    def spend(self, amount):
        self.account.spend(self.served, amount)

    def wait(self, minutes):
        """Let the daemon poll once a minute."""
        self.run_until(self.now + minutes * MINUTE)

    def run(self, gap=15 * MINUTE, after=None):
        """Start a scheduled run, `gap` after the previous one, and return its report."""
        self.harness.clock.advance(gap if after is None else after)
        self.daemon.boot()
        self._connect()
        self.request_resync()
        context = replace(self.daemon.context, read_run_gap=lambda: gap)
        return next(iter(resync(context, self.harness.targets).reports), None)

    def rotate(self, **request):
        reconcile(self.daemon.context, self.target, request=OperatorRequest(**request))

    def report(self):
        self.change(leaked_key=self.served)

    def press(self):
        """Report the served key, and let the daemon poll once."""
        self.report()
        self.poll_interval = timedelta(seconds=15)
        self.wait(0.25)
        self.poll_interval = MINUTE
