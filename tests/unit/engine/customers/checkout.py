"""Sends a shop's orders to rotator's processes, and compares the results with the shop's books."""

import random
from collections import Counter
from copy import replace
from datetime import UTC, datetime, time, timedelta
from itertools import count

from rotator.core.customers.credit import compute_spent, compute_unspent_credit
from rotator.core.customers.group import CustomerPlan
from rotator.core.customers.receipts import Payment
from rotator.core.customers.requests import CustomerRequest, RefusalError
from rotator.core.target import SafetyThreshold
from rotator.engine.customers.keys import look_up_spending
from rotator.engine.customers.registry import CustomerRegistry
from rotator.engine.customers.requests import write_requests
from rotator.engine.fleet import Fleet
from rotator.engine.reconcile import reconcile
from rotator.sandbox.openrouter import OpenRouterAccount
from tests.support.engine.harness import EngineHarness
from tests.support.fakes.audit import FakeAudit, FakeTrail
from tests.support.fakes.faults import Faults, Kind, ProcessDeath
from tests.support.fakes.sandbox import SandboxIssuer
from tests.support.fakes.vault import FakeLedgers, FakeSecrets
from tests.unit.engine.customers.books import MAX_LIMIT, PLANS, Account, Order, find_period_end
from tests.unit.engine.customers.builders import group

GROUP = replace(
    group("shop"),
    max_limit=MAX_LIMIT / 100,
    max_ended=SafetyThreshold(count=1000),  # The books know no deferred stops.
    plans={
        name: CustomerPlan(cents / 100, period) if cents else CustomerPlan(prepaid=True)
        for name, (cents, period) in PLANS.items()
    },
)
KILLS = (Kind.DIE_BEFORE, Kind.DIE_AFTER)


def build_request(order, snapshot):
    fields = {"plan": order.plan, "state": order.state}
    fields = {name: value for name, value in fields.items() if value}
    if order.next_plan:
        day, plan = order.next_plan
        fields["next_plan"] = {"plan": plan, "at": datetime.combine(day, time(), UTC)}
    elif order.next_plan is not None:
        fields["next_plan"] = None
    amount = order.cents and order.cents / 100
    return CustomerRequest(
        customer_id=order.customer,
        fields=fields,
        payment=order.id and Payment(order.id, order.kind, amount, order.expires, order.plan),
        discards_credit=order.discard_credit,
        snapshot=snapshot,
    )


class Server:
    """A rotator process, which caches the customer list until it is restarted."""

    def __init__(self, checkout, *, writable=True):
        self._checkout = checkout
        self._writable = writable
        self.restart()

    def restart(self):
        checkout, clock = self._checkout, self._checkout.clock
        self.faults = Faults(clock.now, clock.sleep)
        self.context = replace(
            checkout.harness.context,
            issuer=SandboxIssuer(checkout.account, checkout.management_key, self.faults),
            secrets=FakeSecrets(checkout.harness.vault, self.faults),
            ledgers=FakeLedgers(checkout.harness.vault, self.faults),
            audit=FakeAudit(FakeTrail(clock.now), self.faults),
            fleet=Fleet.for_targets(()),
        )
        self.registry = CustomerRegistry([GROUP], writable=self._writable)

    def sync(self):
        self.registry.sync(self.context)
        return self.registry.customer_lists()

    def read(self, name):
        """Return a customer's state, plan, limit and credit, after the last sync."""
        customer = self.registry.roster(GROUP).customers[name]
        spent = compute_spent(GROUP, customer, self._checkout.look_up(name))
        amounts = GROUP.active_limit(customer), compute_unspent_credit(GROUP, customer, spent)
        return str(customer.access), customer.plan, *(round(100 * usd, 4) for usd in amounts)

    def deliver(self, orders, on_store_call=lambda number, is_write: None):
        """Write one batch, and return each order with its result, which is None after a kill.

        Args:
            on_store_call: runs before each call to the store, and may return one of `KILLS`.
        """
        requests = [
            build_request(order, self._checkout.look_up(order.customer)) for order in orders
        ]
        results = [None] * len(orders)
        numbers = count(1)
        self.faults.choose = lambda service, _, is_write: (
            on_store_call(next(numbers), is_write) if service == "vault" else None
        )
        try:
            for index, result in write_requests(self.context, GROUP, requests, self.sync):
                if isinstance(result, RefusalError):
                    results[index] = result.code
                else:
                    results[index] = "repeated" if result.is_repeated else "saved"
        except ProcessDeath:
            self.restart()
        self.faults.choose = lambda *_: None
        return list(zip(orders, results, strict=True))


def list_serial_outcomes(account, deliveries):
    """Return the accounts after each order of the deliveries that explains all of their results.

    A delivery without a result has taken effect either completely or not at all.
    """
    outcomes = set() if any(result for _, result in deliveries) else {account}
    for index, (order, result) in enumerate(deliveries):
        after, expected = account.book(order)
        if result in (None, expected):
            outcomes |= list_serial_outcomes(after, deliveries[:index] + deliveries[index + 1 :])
    return outcomes


class Checkout:
    """Two servers on one store, and the books.

    Attributes:
        books: by customer, each account that the results so far allow. A race can leave several.
        seen: how often each kind of order had each result.
    """

    def __init__(self, **plans):
        self.harness = EngineHarness(())
        self.clock = self.harness.clock
        self.clock.on_advance = lambda: None
        self.account = OpenRouterAccount(now=self.clock.now, rng=random.Random(0))
        self.management_key = self.account.add_management_key()
        self.harness.vault.put("secret/shop", {name: {"plan": plans[name]} for name in plans})
        self.servers = [Server(self), Server(self)]
        for server in self.servers:
            server.sync()
        self._keys = Server(self)
        self._keys.sync()
        self._targets = dict(zip(plans, self._keys.registry.targets(), strict=True))
        self._hashes = {
            name: reconcile(self._keys.context, target).snapshot.served.hash
            for name, target in self._targets.items()
        }
        self.books = {
            name: {Account(self.today, plan, PLANS[plan][0])} for name, plan in plans.items()
        }
        self.seen = Counter()
        self._log = [f"customers: {plans}"]

    @property
    def today(self):
        return self.clock.now().date()

    def look_up(self, name):
        return look_up_spending(self._keys.context, self._targets[name])

    def spend(self, name, cents):
        self.servers[0].sync()  # A daemon applies a saved change within moments.
        self._log.append(f"{name} spends {cents}")
        self.account.spend(self._hashes[name], cents / 100)
        self.books[name] = {account.spend(cents) for account in self.books[name]}
        self.check()

    def advance_to(self, moment):
        self.servers[0].sync()
        self._log.append(f"it is {moment}")
        self.clock.advance(moment - self.clock.now())
        for name, accounts in self.books.items():
            self.books[name] = {account.advance_to(self.today) for account in accounts}
        self.check()

    def send(self, *orders, server=0, kill=None, rival=(), rival_at=None, rival_kill=None):
        """Send a batch, repeat each order that got no result, and check the books.

        Args:
            kill: decides at each store call, as `on_store_call` of `Server.deliver`.
            rival: a batch for the other server.
            rival_at: returns whether that batch runs before a store call. Otherwise it runs last.
            rival_kill: like `kill`, for the other server.

        Returns:
            The final results of `orders`, followed by those of `rival`.
        """
        rival_deliveries = []

        def send_rival():
            if rival and not rival_deliveries:
                deliver = self.servers[1 - server].deliver
                rival_deliveries.extend(deliver(rival, self._trace("rival", rival_kill)))

        def on_store_call(number, is_write):
            if rival and not rival_deliveries and rival_at and rival_at(number, is_write):
                self._log.append(f"  the rival runs before call {number}")
                self.seen["race"] += 1
                send_rival()
            return self._trace("server", kill)(number, is_write)

        self._log.append(f"server {server} gets {orders}" + (f", rival {rival}" if rival else ""))
        deliveries = self.servers[server].deliver(orders, on_store_call)
        send_rival()
        deliveries += rival_deliveries
        self._record(deliveries)
        results = []
        for order, result in deliveries:
            repetition = [] if result else Server(self).deliver([order])
            self._record(repetition)
            results.append(result or repetition[0][1])
        self.check()
        return results

    def _trace(self, who, kill):
        def decide(number, is_write):
            if kind := kill and kill(number, is_write):
                self._log.append(f"  {who}: {kind} call {number}, {is_write=}")
                self.seen[kind] += 1
            return kind

        return decide

    def _record(self, deliveries):
        self.seen.update((order.kind, result) for order, result in deliveries)
        if deliveries:
            self._log.append(f"  results: {[result for _, result in deliveries]}")
        for name, accounts in self.books.items():
            own = [delivery for delivery in deliveries if delivery[0].customer == name]
            outcomes = set().union(*(list_serial_outcomes(account, own) for account in accounts))
            assert outcomes, self._explain(f"the books predict other results for {name}", name)
            self.books[name] = outcomes

    def check(self, server=None):
        """Assert that a server, by default a new one that writes nothing, agrees with the books."""
        reader = Server(self, writable=False) if server is None else self.servers[server]
        reader.sync()
        for name, accounts in self.books.items():
            actual = reader.read(name)
            matching = {
                account
                for account in accounts
                if (account.state, account.plan, account.limit, account.credit) == actual
            }
            who = "a new process" if server is None else f"server {server}"
            assert matching, self._explain(f"{who} reads {actual} for {name}", name)
            self.books[name] = matching

    def _explain(self, problem, name):
        accounts = (
            f"books: {account.state, account.plan, account.limit, account.credit}, "
            f"spent {account.spent}, next {account.next_plan}"
            for account in self.books[name]
        )
        return "\n".join((problem, *self._log, *accounts))


class RandomCheckout(Checkout):
    """A shop whose orders, faults and dates follow from a seed."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        super().__init__(acme="pro", beta="credit", gamma=self.rng.choice([*PLANS]))
        self._sent = []
        self._ids = count(1)

    def step(self):
        rng = self.rng
        name = rng.choice([*self.books])
        draw = rng.random()
        if draw < 0.1:
            self.advance_to(self._choose_time())
        elif draw < 0.3:
            account = self._get_account(name)
            left = max(100, account.limit - account.spent)
            # OpenRouter lets the last request exceed the limit.
            self.spend(name, rng.choice((left, left + 37, *rng.choices(range(1, left), k=4))))
        else:
            self._send_random_orders(name)

    def _get_account(self, name):
        return min(self.books[name], key=lambda account: (account.paid, account.next_plan))

    def _choose_time(self):
        """Return a later time, outside the minutes around midnight in which spending is unsure."""
        month_end = find_period_end("monthly", self.today)
        days = [self.today + timedelta(days=days) for days in (1, 1, 2, 6, 30)]
        day = self.rng.choice([*days, month_end, max(days[0], month_end - timedelta(days=1))])
        return datetime.combine(day, self.rng.choice((time(0, 20), time(12), time(23, 40))), UTC)

    def _send_random_orders(self, name):
        rng = self.rng
        server = rng.randrange(2)
        names = [name, name, *self.books]  # Orders of one customer interfere most.

        def choose_batch(sizes):
            return [self._choose_order(rng.choice(names)) for _ in range(rng.choice(sizes))]

        # The outcome depends most on the order of the writes.
        def is_chosen(_number, is_write):
            return rng.random() < (0.5 if is_write else 0.12)

        def kill(number, is_write):
            return rng.choice(KILLS) if is_chosen(number, is_write) else None

        self.send(
            *choose_batch((0, 1, 1, 1, 1, 2, 3, 4)),
            server=server,
            kill=rng.choice((None, None, kill)),
            rival=choose_batch((0, 0, 0, 1, 1, 2)),
            rival_at=is_chosen,
            rival_kill=rng.choice((None, None, kill)),
        )
        if rng.random() < 0.5:  # Otherwise the next request finds an outdated cache.
            self.check(rng.randrange(2))

    def _choose_order(self, name):
        rng = self.rng
        recent = [
            order
            for day, order in self._sent
            if order.customer == name and self.today - day <= timedelta(days=30)
        ]
        if recent and rng.random() < 0.2:
            order = rng.choice((recent[0], recent[-1], rng.choice(recent)))
            is_reused = order.cents and rng.random() < 0.2
            return replace(order, cents=order.cents + 1) if is_reused else order
        order = self._choose_payment(name) if rng.random() < 0.6 else self._choose_change(name)
        if order.kind != "refund" and rng.random() < 0.3:
            order = replace(order, discard_credit=True)
        if order.id:
            self._sent.append((self.today, order))
        return order

    def _choose_payment(self, name):
        rng = self.rng
        account = self._get_account(name)
        is_prepaid = account.is_prepaid != (rng.random() < 0.1)
        amounts = (10, 1000, 1999, rng.randrange(1, 6000), MAX_LIMIT + 1)
        (cents,) = rng.choices(amounts, (5, 5, 5, 5, 1))
        kind = rng.choice(("credit", "credit", "credit", "refund", "refill"))
        order = Order(name, kind, f"pay-{next(self._ids)}", cents)
        if kind == "refund":
            return replace(
                order, cents=rng.choice((cents, account.credit or 1, account.credit + 1))
            )
        if kind == "refill":
            return order if is_prepaid else replace(order, cents=None)
        if rng.random() < 0.1:
            return replace(order, expires="never", plan="credit")
        return replace(order, expires="never" if is_prepaid else "period_end")

    def _choose_change(self, name):
        rng = self.rng
        plan, later_plan = rng.choices([*PLANS], (3, 3, 3, 2, 1, 1), k=2)
        next_plan = self._choose_time().date(), later_plan
        changes = (
            *[{"plan": plan}] * 4,
            *[{"next_plan": next_plan}] * 2,
            {"plan": plan, "next_plan": next_plan},
            {"next_plan": ()},
            {"state": "suspended"},
            {"state": "active"},
        )
        return Order(name, "change", **rng.choice(changes))
