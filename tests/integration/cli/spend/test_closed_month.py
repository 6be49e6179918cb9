"""A closed month has each customer's plan and state at its end."""

import csv
import random
import time
from datetime import timedelta

import pytest

from rotator.core.keys.model import get_limit_period_end
from rotator.core.secret_size import MAX_SECRET_BYTES
from rotator.daemon.jobs import Job
from rotator.daemon.loop import Daemon
from rotator.engine.customers import store
from rotator.engine.storage.audit import run_audited
from rotator.sandbox.faults import Fault, FaultKind
from tests.integration.embedded.harness import vault_twin
from tests.support.clock import skip_sleeps
from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.scenarios.customers import GROUP, PLANS, patch, spend
from tests.support.scenarios.existing_keys import run
from tests.support.stand import eventually

pytestmark = pytest.mark.usefixtures("fixed_date")

HOUR = timedelta(hours=1)
GROUPS = GROUP + PLANS


@pytest.fixture
def time_zone(monkeypatch):
    def set_zone(name):
        monkeypatch.setenv("TZ", name)
        time.tzset()

    set_zone("UTC")
    yield set_zone
    monkeypatch.undo()
    time.tzset()


@pytest.fixture
def shop(stand, monkeypatch, time_zone):
    return open_shop(stand, monkeypatch)


def open_shop(stand, monkeypatch):
    skip_sleeps(stand.times, monkeypatch.setattr)
    stand.write([], 'every = "365d"', more=GROUPS)
    run(stand, "customer", "add", "acme", "idle", "--plan", "pro")
    run(stand, "run", "--once")
    return stand


def end_month(stand, after=HOUR):
    """Go to just after the end of this month, and return its name."""
    now = stand.times()
    stand.times.advance(get_limit_period_end("monthly", now) - now + after)
    return f"{now:%Y-%m}"


def export(stand, *period):
    result = stand.call("spend", *(period or ["--last-month"]), "--by", "customer", "--csv")
    assert result.exit_code == 0, result.output
    rows = csv.DictReader(result.stdout.splitlines())
    return {row["name"].partition("/")[2]: (row["plan"], row["state"]) for row in rows}


def change_plan_often(stand):
    for plan in ("free", "pro") * 6 + ("free",):
        run(stand, "customer", "set", "idle", "--plan", plan)


BOTH = {"acme": ("pro", "active"), "idle": ("pro", "active")}


def test_with_a_daemon_each_row_equals_the_shop_s_own_record(stand, monkeypatch, time_zone):
    """Customers come, change plans, leave and return, immediately or with the next month."""
    skip_sleeps(stand.times, monkeypatch.setattr)
    monkeypatch.setattr(Daemon, "_schedule_periodic_jobs", lambda _: None)
    stand.write([], 'every = "365d"', more=f"{GROUP}max_ended = 100\n{PLANS}")
    rng = random.Random(1)
    books, scheduled, changed, expected = {}, {}, set(), {}

    def act(name):
        plan, state = books.get(name, (None, None))
        first = f"{get_limit_period_end('monthly', stand.times()):%Y-%m-%d}"
        other = "free" if plan == "pro" else "pro"
        action = rng.choice(("plan", "plan later", "end", "end later", "suspend"))
        scheduled.pop(name, None)
        if state != "active":
            settings = {"plan": other, "state": "active"}
        elif action == "plan later":
            settings = {"plan": f"{plan} until {first} then {other}", "state": state}
            scheduled[name] = (other, state)
        elif action == "end later":
            settings = {"plan": plan, "state": f"active until {first} then ended"}
            scheduled[name] = (plan, "ended")
        else:
            new_state = {"plan": "active", "end": "ended", "suspend": "suspended"}[action]
            settings = {"plan": other if action == "plan" else plan, "state": new_state}
        books[name] = (settings["plan"].split()[0], settings["state"].split()[0])
        changed.update([name] * (books[name][1] != state))
        patch(stand, **{name: settings})

    def resync(daemon):
        daemon._jobs[Job.RESYNC].start()
        daemon._jobs[Job.RESYNC].join(60)
        eventually(lambda: not daemon.is_changing(), "the changes are applied")

    with running(stand) as daemon:
        wait_until_resynced(daemon)
        for _ in range(2):
            for _ in range(5):
                stand.times.advance(timedelta(days=2))
                for name in rng.sample("abcdefghij", 6):
                    act(name)
                resync(daemon)
            rows = {name: row for name, row in books.items() if name in changed or "active" in row}
            expected[end_month(stand, timedelta(minutes=1))] = rows
            resync(daemon)
            assert scheduled
            books |= scheduled
            scheduled.clear()
            changed.clear()
            stand.times.advance(HOUR)
            resync(daemon)
    assert {month: export(stand, "--month", month) for month in expected} == expected


def test_the_record_outlasts_the_store_s_versions(shop):
    end_month(shop)
    change_plan_often(shop)
    run(shop, "run", "--once")
    assert export(shop) == BOTH


@pytest.mark.parametrize("event", ["move", "restore"])
def test_the_record_survives(embedded, monkeypatch, time_zone, event):
    shop = open_shop(embedded, monkeypatch)
    end_month(shop)
    run(shop, "run", "--once")
    if event == "move":
        twin = vault_twin(shop, names=[], policy='every = "365d"', more=GROUPS)
        run(shop, "store", "move-to-vault", str(twin.path), "--yes")
        shop = twin
    else:
        backup = str(shop.folder / "backup")
        run(shop, "store", "backup", backup)
        run(shop, "store", "restore", backup, "--yes")
    change_plan_often(shop)
    assert export(shop) == BOTH


def deny_records(stand):
    path = "*/spend/customers-*"
    fault = Fault(kind=FaultKind.ERROR, method="POST", path=path, status=403, count=None)
    stand.sandbox.faults.add(fault)


def count_records(stand):
    """Return how many records have their own document, and how many are pending in the roster."""
    vault = stand.sandbox.vault
    roster = vault.read("rotator/groups/customers/secret/customers")["data"]
    stored = sum("spend/customers-" in name for name in vault.secrets)
    return stored, len(roster.get("month_ends", ()))


def test_records_that_cannot_be_written_are_kept_until_they_can(shop):
    deny_records(shop)
    first = end_month(shop)
    change_plan_often(shop)
    assert "failed to record the customers' plans" in run(shop, "run", "--once")
    second = end_month(shop)
    run(shop, "run", "--once")
    for counts in ((0, 2), (2, 0)):
        assert count_records(shop) == counts
        assert export(shop, "--month", first) == BOTH
        assert export(shop, "--month", second) == BOTH | {"idle": ("free", "active")}
        shop.sandbox.faults.clear()
        run(shop, "run", "--once")


def test_a_suspension_does_not_wait_for_the_record_which_a_daemon_writes_later(shop):
    end_month(shop)
    run(shop, "customer", "suspend", "acme")
    assert count_records(shop) == (0, 1)
    with running(shop):
        eventually(lambda: count_records(shop) == (1, 0), "the record has its own document")
    assert export(shop) == BOTH


@pytest.mark.parametrize("is_denied", [False, True])
def test_a_full_roster_gets_one_attempt_and_never_shows_a_later_plan(shop, monkeypatch, is_denied):
    spend(shop, "acme", 1)
    run(shop, "run", "--once")
    end_month(shop)
    monkeypatch.setattr(store, "measure_json_bytes", lambda _: MAX_SECRET_BYTES + 1)
    if is_denied:
        deny_records(shop)
    run(shop, "customer", "set", "acme", "--plan", "free")
    run(shop, "run", "--once")
    assert export(shop) == BOTH
    change_plan_often(shop)
    assert export(shop) == ({"acme": ("", "")} if is_denied else BOTH)
    output = run(shop, "spend", "--last-month", "--by", "customer")
    assert ("are no longer known" in output) is is_denied


def test_a_month_that_ends_during_a_write_is_recorded(shop, monkeypatch):
    def end_month_first(*arguments):
        monkeypatch.setattr(store, "run_audited", run_audited)
        end_month(shop)
        return run_audited(*arguments)

    monkeypatch.setattr(store, "run_audited", end_month_first)
    patch(shop, idle={"plan": "free"})
    run(shop, "run", "--once")
    change_plan_often(shop)
    run(shop, "run", "--once")
    assert export(shop) == BOTH


def test_a_list_that_began_later_causes_no_warning(shop):
    end_month(shop)
    lists = GROUPS.replace('"secret/customers"', '["secret/customers", "secret/more"]')
    shop.write([], 'every = "365d"', more=lists)
    run(shop, "customer", "add", "later", "--plan", "pro")
    run(shop, "run", "--once")
    assert export(shop) == BOTH
    assert "known" not in run(shop, "spend", "--last-month", "--by", "customer")


def test_the_current_month_has_the_present_plans(shop):
    spend(shop, "acme", 1)
    last_day = f"{get_limit_period_end('monthly', shop.times()) - timedelta(days=1):%Y-%m-%d}"
    run(shop, "customer", "set", "idle", "--plan", "free", "--from", last_day)
    assert export(shop, "--month", f"{shop.times():%Y-%m}") == BOTH


def test_last_month_fails_until_its_report_is_final_and_says_when_to_ask(shop, time_zone):
    def ask(*period):
        return run(shop, "spend", *(period or ["--last-month"]), code=1)

    month = end_month(shop, -3 * HOUR)
    time_zone("JST-9")
    assert f"for {month} yet: rotator stores it at its first run or resync after" in ask()
    shop.times.advance(3 * HOUR + timedelta(minutes=5))
    run(shop, "run", "--once")
    assert f"after {shop.times():%Y-%m-%d} 00:15 UTC" in ask()
    shop.times.advance(timedelta(minutes=11))
    assert "`rotator run --once` does so now" in ask()
    run(shop, "run", "--once")
    assert export(shop) == BOTH
    assert "rotator did not run in that period" in ask("--month", "2020-01")


@pytest.mark.parametrize("lists", [("customers", "more"), ("more", "customers")])
def test_a_customer_who_has_moved_to_another_list_is_billed_by_that_list(shop, lists):
    members = str([f"secret/{name}" for name in lists])
    shop.write([], 'every = "365d"', more=GROUPS.replace('"secret/customers"', members))
    run(shop, "run", "--once")
    shop.sandbox.vault.write("customers", {"acme": {"plan": "pro"}})
    shop.sandbox.vault.write("more", {"idle": {"plan": "free"}})
    run(shop, "run", "--once", code=None)
    expected = BOTH | {"idle": ("free", "active")}
    assert export(shop, "--month", f"{shop.times():%Y-%m}") == expected
    end_month(shop)
    run(shop, "run", "--once", code=None)
    assert export(shop) == expected


def test_an_end_on_the_first_is_not_billed_although_rotator_applies_it_later(shop):
    first = get_limit_period_end("monthly", shop.times())
    patch(shop, idle={"state": f"active until {first:%Y-%m-%d} then ended"})
    run(shop, "run", "--once")
    for expected in (BOTH, {"acme": BOTH["acme"]}):
        end_month(shop, 25 * HOUR)
        run(shop, "run", "--once")
        assert export(shop) == expected


def test_a_stop_from_an_invalid_entry_outweighs_the_last_valid_schedule(shop):
    patch(shop, idle={"state": "active until 2999-01-01 then ended"})
    run(shop, "run", "--once")
    shop.times.advance(25 * HOUR)
    patch(shop, idle={"state": "suspended", "plan": "unknown"})
    run(shop, "run", "--once", code=None)
    end_month(shop)
    run(shop, "run", "--once", code=None)
    assert export(shop)["idle"] == ("pro", "suspended")


def test_a_record_that_cannot_be_read_gives_no_incomplete_invoice(shop):
    end_month(shop)
    run(shop, "run", "--once")
    shop.sandbox.faults.add(Fault(kind=FaultKind.ERROR, path="*/spend/customers-*", count=None))
    result = shop.call("spend", "--last-month", "--by", "customer", "--csv")
    assert (result.exit_code, result.stdout) == (1, "")


def test_a_run_leaves_the_roster_alone_once_the_month_is_recorded(shop):
    end_month(shop)
    run(shop, "run", "--once")
    before = shop.sandbox.vault.read("rotator/groups/customers/secret/customers")
    run(shop, "run", "--once")
    assert shop.sandbox.vault.read("rotator/groups/customers/secret/customers") == before
    assert "month_ends" not in before["data"]
