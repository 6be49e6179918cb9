"""Spending is counted exactly once, even if keys are shared, adopted or deleted out of band."""

from datetime import timedelta

import pytest

from rotator.core.spending import usage
from tests.support.daemon.harness import WATCH_EVERY_SECOND, running, wait_until_resynced
from tests.support.scenarios.customers import GROUP, key_of, spend
from tests.support.stand import FIELD, Stand, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fixed_date")]

SHARED = ("billing-api", "payroll", "search")


def acme_spends(stand: Stand, limit: str, spent: float) -> None:
    """Let a customer spend with a key, record the spending, and delete the key in the console."""
    stand.write([], more=GROUP)
    assert stand.call("customer", "add", "acme", "--limit", limit).exit_code == 0
    stand.call("run", "--once")
    key = key_of(stand, "acme")
    assert key is not None
    stand.sandbox.account.spend(key["hash"], spent)
    stand.call("run", "--once")
    stand.sandbox.account.set_deleted(key["hash"])
    stand.call("run", "--once")


def test_a_deleted_keys_spending_of_today_counts_against_a_daily_limit(stand: Stand) -> None:
    acme_spends(stand, "10/day", 9.0)
    (acme,) = stand.document("spend", "customers/acme")["spending"]
    assert (acme["today"], acme["allowance"]["spent"]) == (9.0, 9.0)
    spend(stand, "acme", 1.0)
    stand.call("run", "--once")
    assert key_of(stand, "acme")["limit"] == 1


def test_a_deleted_keys_spending_counts_against_the_limit_and_in_the_report(
    stand: Stand,
) -> None:
    acme_spends(stand, "20/month", 18.0)
    (acme,) = stand.document("spend", "customers/acme")["spending"]
    assert (acme["spent"], acme["allowance"]["spent"]) == (18.0, 18.0)
    assert acme["at_least"] is True
    output = stand.call("spend", "customers/acme").stdout
    assert "1 target spent at least $18 so far." in output
    new = key_of(stand, "acme")
    assert new is not None
    stand.sandbox.account.spend(new["hash"], 2.5)
    stand.call("run", "--once")
    stopped = key_of(stand, "acme")
    assert stopped is not None
    assert (stopped["hash"], stopped["limit"]) == (new["hash"], 2.0), "the remainder"


@pytest.mark.parametrize("deleted", ["while the daemon runs", "after it has stopped"])
def test_spending_that_only_the_daemon_observed_stays_in_the_report_after_a_key_is_deleted(
    stand: Stand, deleted: str
) -> None:
    """The next resync is an hour away, and the key was made after the last one."""
    stand.write(daemon=WATCH_EVERY_SECOND)

    def spend_summary() -> str:
        return stand.call("spend").stdout.splitlines()[-1]

    with running(stand) as daemon:
        wait_until_resynced(daemon)
        key = stand.served()
        stand.sandbox.account.spend(key, 7.0)

        def usage_was_polled() -> bool:
            latest_usage = daemon.state.context and daemon.state.context.fleet.usage.latest
            return bool(
                latest_usage
                and latest_usage.get_target_spending("billing-api").credits.total == 7.0
            )

        eventually(usage_was_polled, "the daemon has seen what was spent")
        if deleted == "while the daemon runs":
            stand.sandbox.account.set_deleted(key)
            eventually(lambda: "at least $7 " in spend_summary(), "the report has it", 30)
    stand.sandbox.account.set_deleted(key)
    assert "1 target spent at least $7 so far." in spend_summary()


def test_the_report_says_at_least_if_a_key_was_deleted_before_its_usage_was_read(
    stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(usage, "CLOCK_TOLERANCE", timedelta())
    stand.call("run", "--once")
    key = stand.served()
    stand.sandbox.account.spend(key, 7.0)
    stand.sandbox.account.set_deleted(key)
    assert "1 target spent at least $0 so far." in stand.call("spend").stdout
    stand.call("run", "--once")
    assert "1 target spent at least $0 so far." in stand.call("spend").stdout
    kept = str(stand.sandbox.vault.read("rotator/spend/keys")["data"])
    assert key[:16] not in kept, "to a limit, what it spent is unknown, and not nothing"


def test_a_lifetime_limit_does_not_reset_when_a_key_is_deleted(stand: Stand) -> None:
    acme_spends(stand, "20/never", 18.0)
    new = key_of(stand, "acme")
    assert new is not None
    assert new["limit"] == 2.0
    assert stand.call("customer", "set", "acme", "--limit", "50/never").exit_code == 0
    more = key_of(stand, "acme")
    assert more is not None
    assert more["limit"] == 32.0, "what is bought later can be spent"


@pytest.fixture
def shared(stand: Stand) -> str:
    """Three targets with one key, which has spent $71 of its $100."""
    stand.write(SHARED)
    value = stand.make_key("shared")
    for name in SHARED:
        stand.put(value, name)
    key = stand.served()
    body = {"limit": 100, "limit_reset": "monthly"}
    bearer = f"Bearer {stand.sandbox.management_key}"
    stand.sandbox.account.update_key(bearer, key, body)
    stand.call("run", "--once")
    stand.sandbox.account.spend(key, 71.0)
    return key


def test_a_shared_key_counts_once_even_after_some_targets_have_left_it(
    stand: Stand, shared: str
) -> None:
    output = stand.call("spend").stdout
    assert "3 targets spent $71 so far." in output
    assert "payroll and search use the key of billing-api" in output
    rotated = " ".join(stand.call("rotate", "payroll", "search").output.split())
    for name in ("payroll", "search"):  # The target that rotates first also names the other.
        assert (
            f"{name}: its limit of $100/month now applies separately to each of billing-api, "
            in rotated
        )
    stand.sandbox.account.spend(shared, 9.0)
    stand.sandbox.account.spend(stand.served("search"), 2.0)
    stand.call("run", "--once")
    rows = {entry["name"]: entry["spent"] for entry in stand.document("spend")["spending"]}
    assert rows == {"billing-api": 80.0, "payroll": 0.0, "search": 2.0}


def test_a_target_that_left_a_shared_key_is_not_charged_for_its_later_spending(
    stand: Stand,
) -> None:
    names = ("billing-api", "search")
    limit = 'key = { limit = 20.0, limit_reset = "monthly" }\n'
    path = stand.write(names)
    path.write_text(path.read_text().replace(f'field = "{FIELD}"\n', f'field = "{FIELD}"\n{limit}'))
    value = stand.make_key("shared")
    for name in names:
        stand.put(value, name)
    stand.call("run", "--once")
    key = stand.served()
    stand.sandbox.account.spend(key, 5.0)
    stand.call("rotate", "search")
    stand.sandbox.account.spend(key, 15.0)
    stand.call("run", "--once")
    own = stand.issued()[stand.served("search")]
    assert own["limit"] == 20
    (search,) = stand.document("spend", "search")["spending"]
    assert search["allowance"]["spent"] == 5.0


def test_spending_from_before_a_key_was_adopted_moves_to_the_target(stand: Stand) -> None:
    stand.write()
    value = stand.make_key("old demo")
    old = next(h for h, key in stand.issued().items() if key["name"] == "old demo")
    stand.sandbox.account.spend(old, 300.0)
    stand.call("run", "--once")
    assert "Other keys of the account spent $300." in stand.call("spend").stdout
    stand.put(value)
    stand.call("run", "--once")
    stand.sandbox.account.spend(old, 1.5)
    report = stand.document("spend")
    assert [(entry["name"], entry["spent"]) for entry in report["spending"]] == [
        ("billing-api", 301.5)
    ]
    assert report["other_keys"] == {"spent": 0.0, "byok": 0.0, "at_least": False}


def test_json_and_csv_have_six_decimals_and_cents_are_rounded_once(stand: Stand) -> None:
    stand.call("run", "--once")
    stand.sandbox.account.spend(stand.served(), 0.014951)
    stand.call("run", "--once")
    (row,) = stand.document("spend")["spending"]
    assert (row["spent"], row["today"], row["this_week"]) == (0.014951,) * 3
    cells = stand.call("spend", "--csv").stdout.splitlines()[1].split(",")
    assert (cells[2], cells[8]) == ("0.014951", "1")
