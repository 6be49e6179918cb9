"""A finished week or month says who spent what, and ``--by key`` has each dollar in one row."""

from datetime import timedelta

import pytest

from rotator.core.keys.marker import KeyMarker
from rotator.sandbox.faults import Fault, FaultKind
from tests.integration.cli.json_shapes import SHOWN, assert_same_shape
from tests.integration.embedded.harness import run
from tests.support.daemon.harness import WATCH_EVERY_SECOND, running, wait_until_resynced
from tests.support.scenarios import customers
from tests.support.scenarios.spending import read_key_amounts, read_key_rows
from tests.support.scenarios.unmanaged import make_key, monitor_unmanaged_keys
from tests.support.stand import eventually

pytestmark = pytest.mark.usefixtures("fixed_date")

DECEMBER = ("--month", "2026-12")
NAMES = "rotator/spend/key-names"
ELSEWHERE = str(KeyMarker("staging", "f" * 16, "shop", "e" * 16))
ROWS = [
    ("notebook", "other_key", 30.0),
    ("intern", "other_key", 20.0),
    (ELSEWHERE, "other_key", 10.0),
    ("billing-api", "target", 5.0),
    ("billing-api", "other_key", 4.0),
    ("customers/acme", "customer", 3.0),
]


@pytest.fixture
def keys(stand):
    """Targets and other keys have spent `ROWS`, and the intern's key is deleted."""
    stand.write(more=customers.GROUP)
    monitor_unmanaged_keys(stand)
    customers.patch(stand, acme={})
    stand.call("run", "--once")
    account = stand.sandbox.account
    hashes = {name: make_key(stand, name) for name, kind, _ in ROWS if kind == "other_key"}
    for name, kind, amount in ROWS:
        if kind == "other_key":
            account.spend(hashes[name], amount, byok=0.5)
    account.spend(stand.served(), 5)
    customers.spend(stand, "acme", 3)
    make_key(stand, "unused")
    stand.call("run", "--once")
    account.set_deleted(hashes["intern"])
    return hashes


@pytest.fixture
def end_month(stand, advance_clock):
    def run_in_january():
        advance_clock(timedelta(days=16))
        assert stand.call("run", "--once").exit_code == 0

    return run_in_january


def test_the_rows_of_this_month_are_those_of_its_final_report(stand, keys, end_month):
    assert read_key_amounts(stand) == ROWS
    end_month()
    stand.sandbox.account.spend(keys["notebook"], 1)
    assert read_key_amounts(stand, *DECEMBER) == ROWS
    assert read_key_amounts(stand) == [
        ("notebook", "other_key", 1.0),
        ("billing-api", "target", 0.0),
        ("customers/acme", "customer", 0.0),
    ]
    notebook, intern, *_ = read_key_rows(stand, *DECEMBER)
    assert (notebook["byok"], notebook["at_least"]) == ("0.5", "false")
    assert (intern["hash"], intern["at_least"]) == (keys["intern"], "true")
    assert_same_shape(stand.document("spend", "--by", "key", *DECEMBER), SHOWN["spend"])
    lines = stand.call("spend", "--by", "key", *DECEMBER).stdout.splitlines()
    assert lines[1].split() == ["notebook", "key", keys["notebook"][:12], "$30", "$0.50"]
    assert "2026-12: these keys spent at least $72." in lines


@pytest.mark.slow
def test_a_finished_week_has_the_rows_too(stand, keys, advance_clock):
    advance_clock(timedelta(days=7))
    stand.sandbox.account.spend(keys["notebook"], 1)
    stand.call("run", "--once")
    assert read_key_amounts(stand, "--last-week") == ROWS


@pytest.mark.slow
def test_a_finished_month_lists_unmanaged_keys_but_not_as_invoice_lines(stand, keys, end_month):
    end_month()
    document = stand.document("spend", *DECEMBER)
    assert_same_shape(document, SHOWN["spend"])
    listed = [(key["name"], key["spent"], key["at_least"]) for key in document["unmanaged_keys"]]
    assert listed == [("notebook", 30, False), ("intern", 20, True), ("billing-api", 4, False)]
    assert document["other_keys"] == {"spent": 64, "byok": 2, "at_least": True}
    text = stand.call("spend", *DECEMBER).stdout
    assert text.splitlines()[2].split() == [
        keys["intern"][:12],
        "intern",
        "at",
        "least",
        "$20",
        "$0.50",
    ]
    assert ELSEWHERE not in text
    assert "Other keys of the account spent at least $64. Add `--by key` to list them." in text
    assert stand.call("spend", "--csv", *DECEMBER).stdout.splitlines() == [
        "period,name,spent,byok,today,this_week,limit,share,cents,at_least",
        "2026-12,billing-api,5.0,0.0,,,,,500,false",
        "2026-12,customers/acme,3.0,0.0,,,,,300,false",
    ]


def test_a_name_or_a_share_selects_rows(stand, keys):
    assert read_key_amounts(stand, "acme") == [("customers/acme", "customer", 3.0)]
    stand.sandbox.account.spend(make_key(stand, "capped", limit=2), 1.5)
    assert read_key_amounts(stand, "--over", "50") == [("capped", "other_key", 1.5)]


@pytest.mark.slow
def test_a_key_whose_name_is_lost_is_in_the_unattributed_rest(stand, keys, end_month):
    stand.sandbox.vault.write(NAMES, {"keys": "damaged"})
    expected = [ROWS[0], ("(unattributed)", "unattributed", 20.0), *ROWS[2:]]
    assert read_key_amounts(stand) == expected
    end_month()
    assert read_key_amounts(stand, *DECEMBER) == expected


def test_rounding_leaves_no_rest(stand, end_month):
    for number in range(5):
        stand.sandbox.account.spend(make_key(stand, f"key {number}"), 0.1000004)
    stand.call("run", "--once")
    end_month()
    assert {row["kind"] for row in read_key_rows(stand, *DECEMBER)} == {"other_key"}


@pytest.mark.slow
def test_a_period_is_not_closed_while_the_names_cannot_be_read(stand, keys, end_month):
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, path="*/key-names", count=None))
    end_month()
    assert stand.call("spend", *DECEMBER).exit_code == 1
    stand.sandbox.faults.clear()
    stand.call("run", "--once")
    assert read_key_amounts(stand, *DECEMBER) == ROWS


def test_a_policy_that_denies_the_names_loses_no_amount(stand, keys, end_month):
    denial = Fault(kind=FaultKind.ERROR, path="*/key-names", status=403, count=None)
    stand.sandbox.faults.add(denial)
    end_month()
    assert read_key_amounts(stand, *DECEMBER)[1] == ("(unattributed)", "unattributed", 20.0)


def test_a_name_stays_text_and_never_shows_a_key(stand, end_month):
    pasted = stand.make_key()
    for amount, name in enumerate(("=1+1", "a\x1b[2J\nb", pasted), 1):
        stand.sandbox.account.spend(make_key(stand, name), amount)
    monitor_unmanaged_keys(stand)
    stand.call("run", "--once")
    outputs = [stand.call("spend").stdout]
    end_month()
    names = [row["name"] for row in read_key_rows(stand, *DECEMBER)]
    assert names[1:] == ["a\ufffd[2J\ufffdb", "'=1+1"]
    outputs += [stand.call("spend", *DECEMBER, "--by", by).stdout for by in ("target", "key")]
    for text in (*outputs, names[0], str(stand.sandbox.vault.secrets)):
        assert pasted not in text
        assert "\x1b" not in text


@pytest.mark.slow
def test_the_daemon_names_a_key_that_existed_only_between_two_resyncs(stand):
    stand.write(daemon=WATCH_EVERY_SECOND)
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        key = make_key(stand, "batch job")
        stand.sandbox.account.spend(key, 7)
        cache = daemon.state.context.fleet.usage
        eventually(lambda: cache.latest and cache.latest.key_names, "the daemon has listed it")
        stand.sandbox.account.set_deleted(key)
        row = ("batch job", "other_key", 7.0)
        eventually(lambda: row in read_key_amounts(stand), "the name is stored")


def test_a_name_survives_a_restore_and_a_move(embedded):
    key = make_key(embedded, "intern")
    embedded.sandbox.account.spend(key, 20)
    run(embedded, "run", "--once")
    embedded.sandbox.account.set_deleted(key)
    backup, moved = embedded.folder / "backup.db", embedded.folder / "moved"
    run(embedded, "store", "backup", backup)
    embedded.store.rename(embedded.folder / "lost")
    run(embedded, "store", "restore", backup, "--yes")
    run(embedded, "store", "move", moved, "--yes")
    embedded.path.write_text(embedded.path.read_text().replace(str(embedded.store), str(moved)))
    assert read_key_amounts(embedded)[0] == ("intern", "other_key", 20.0)


@pytest.mark.slow
def test_an_uninstall_removes_the_names(stand, keys):
    assert NAMES in stand.sandbox.vault.secrets
    assert stand.call("uninstall", "--yes").exit_code == 0
    assert NAMES not in stand.sandbox.vault.secrets
