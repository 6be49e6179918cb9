"""An application whose key has no limit, but a guardrail with a budget of $50 a month."""

from datetime import timedelta

from rotator.sandbox.openrouter import ApiError
from tests.support.notifications import Receiver, configure_lists
from tests.support.scenarios.existing_keys import hash_of, make_key, run
from tests.support.stand import Stand

QUARTER_HOUR = timedelta(minutes=15)


class GuardedShop:
    def __init__(
        self, stand: Stand, chat: Receiver, pager: Receiver, *, settings="", limit=None, **policy
    ) -> None:
        self.stand = stand
        self.account = stand.sandbox.account
        self.pager = pager
        notify = f"[notify]\n{configure_lists(stand.folder, to=chat, urgent=pager)}"
        config = stand.write(["shop"], 'every = "365d"\ngrace = "4d"', more=notify)
        config.write_text(f"{config.read_text()}{settings}\n")
        key = make_key(stand, limit=limit, limit_reset="monthly" if limit else None)
        stand.put(key, "shop")
        self.first = hash_of(key)
        assigned = () if policy.get("default") else (self.first,)
        self.policy = self.account.add_policy("budget", *assigned, **{"limit_usd": 50.0} | policy)
        self.run()

    @property
    def served(self) -> str:
        return self.stand.served("shop")

    def run(self, after: timedelta = QUARTER_HOUR) -> int:
        """Make a scheduled run, and return the number of its pages."""
        self.stand.times.advance(after)
        self.stand.sandbox.calls.reset()
        run(self.stand, "run", "--once")
        return len(self.pager.take())

    def spend_with_two_keys(self, first: float = 45.0, second: float = 5.0) -> None:
        self.account.spend(self.first, first)
        self.stand.times.advance(timedelta(minutes=1))
        run(self.stand, "rotate", "shop")
        self.account.spend(self.served, second)

    def set_budget(self, amount: float) -> None:
        self.account._policies[self.policy].config["limit_usd"] = amount

    def limits(self) -> list[float | None]:
        return [self.stand.issued()[key]["limit"] for key in (self.first, self.served)]

    def can_spend(self) -> bool:
        try:
            self.account.complete(f"Bearer {self.stand.value('shop')}", {})
        except ApiError:
            return False
        return True
