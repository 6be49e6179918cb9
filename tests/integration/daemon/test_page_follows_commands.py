"""The status page has the failures of commands, and the amounts of `rotator spend`."""

import re
from contextlib import closing
from datetime import timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.daemon.timed_daemon import TimedDaemon
from tests.support.html_page import Page
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import hash_of, make_key

pytestmark = pytest.mark.usefixtures("fixed_date")

SPENDING_POLLS = 660
PAGE = '[http]\nlisten = "127.0.0.1:9464"\n'


@pytest.fixture
def daemon(stand, monkeypatch):
    with closing(TimedDaemon(stand, monkeypatch)) as timed:
        yield timed


def read_spenders(daemon, **query):
    return [row.text for row in Page(daemon.read_page(**query)).all("li", "spender")]


def test_no_view_announces_a_retry_of_a_refused_manual_rotation(stand, daemon):
    daemon.restart()
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", method="POST", status=403, count=None)
    )
    failed = stand.call("rotate", "billing-api", "--timeout", "1s")
    assert failed.exit_code == 1
    for text in (failed.stdout + failed.stderr, stand.call("status").stdout):
        assert "Next retry" not in text
    assert "rotator does not retry" in " ".join(stand.call("status", "billing-api").stdout.split())


@pytest.mark.parametrize("cause", ["signal", "invalid key", "old key"])
def test_a_retry_that_will_happen_is_announced(stand, daemon, cause):
    daemon.restart()
    if cause == "old key":
        assert stand.call("rotate", "billing-api").exit_code == 0
    for method in ("POST", "PATCH"):
        refusal = Fault(
            kind=FaultKind.ERROR, api="openrouter", method=method, status=403, count=None
        )
        stand.sandbox.faults.add(refusal)
    if cause == "signal":
        daemon.daemon.rotate_all()
    elif cause == "invalid key":
        stand.sandbox.account.set_deleted(stand.served())
    else:
        assert stand.call("retire", "billing-api", "--timeout", "1s").exit_code == 1
    daemon.wait(300)
    assert "Next retry" in Page(daemon.read_page()).one("article").text


def test_a_successful_delivery_ends_the_warning_within_a_poll(stand, daemon):
    broken = stand.folder / "broken"
    stand.write(more=f'[[hook]]\non = "published"\ncall = ["test", "!", "-e", "{broken}"]\n')
    daemon.restart()
    broken.touch()
    stand.call("rotate", "billing-api", "--compromised")
    daemon.wait(600)
    assert Page(daemon.read_page()).one("h1").text == "Outage: billing-api"
    broken.unlink()
    assert stand.call("deliver", "billing-api").exit_code == 0
    daemon.wait(65)
    assert not Page(daemon.read_page()).all("article")


def test_a_leaked_key_that_cannot_be_disabled_is_called_leaked(stand, daemon):
    daemon.restart()
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, method="PATCH", status=403, count=None))
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, method="DELETE", status=403, count=None))
    assert stand.call("rotate", "billing-api", "--compromised", "--timeout", "1s").exit_code == 1
    daemon.wait(125)
    assert "leaked and may still work" in Page(daemon.read_page()).one("article").text


def test_a_workspace_without_targets_leaves_the_amounts_exact(stand, daemon):
    stand.write(more=PAGE)
    make_key(stand, 5, name="lab", workspace_id=stand.sandbox.account.add_workspace("Lab", "lab"))
    daemon.restart()
    daemon.wait(SPENDING_POLLS)
    assert "$5 this month" in daemon.read_page()
    assert "at least" not in daemon.read_page().lower().partition('id="spending"')[2]


def test_the_total_has_removed_targets_and_keeps_at_least(stand, daemon):
    stand.write(["billing", "chat", "search"], more=PAGE)
    daemon.restart()
    for name, amount in (("billing", 100), ("chat", 20), ("search", 3)):
        stand.sandbox.account.spend(hash_of(stand.value(name)), amount)
    daemon.wait(SPENDING_POLLS)
    assert stand.call("remove", "search", "--yes").exit_code == 0
    daemon.daemon.follow_file(lambda: False)
    daemon.wait(SPENDING_POLLS)
    assert "spent $123" in stand.call("spend").stdout
    assert re.fullmatch(
        r"All targets .*\$123.00 this month", Page(daemon.read_page()).one("li", "sum").text
    )

    stand.sandbox.account.set_deleted(hash_of(stand.value("chat")))
    daemon.wait(SPENDING_POLLS)
    assert "spent at least $123" in stand.call("spend").stdout
    page = daemon.read_page()
    assert "at least $123.00" in page
    assert "At least $123 this month" in page
    assert "This month, at least" in page


def test_every_amount_of_the_total_has_a_row_that_a_search_finds(stand, daemon):
    stand.write(["billing", "search"], more=PAGE)
    laptop = make_key(stand, 7, name="laptop")
    make_key(stand, 2, name="notebook")
    daemon.restart()
    stand.sandbox.account.spend(hash_of(stand.value("search")), 4.5)
    assert stand.call("rotate", "search").exit_code == 0
    stand.sandbox.account.spend(hash_of(stand.value("search")), 1)
    daemon.wait(SPENDING_POLLS)
    assert stand.call("remove", "search", "--yes").exit_code == 0
    stand.sandbox.account.set_deleted(hash_of(laptop))
    daemon.daemon.follow_file(lambda: False)
    daemon.wait(SPENDING_POLLS)

    removed, *keys = read_spenders(daemon, q="search")
    assert re.fullmatch(r"search .* \$5.50 this month removed target", removed)
    assert keys
    assert all(key.endswith("included in search") for key in keys)
    assert read_spenders(daemon, q="$5.50") == [removed]
    (deleted,) = read_spenders(daemon, q="laptop")
    assert deleted.endswith("$7.00 this month deleted key")
    assert len(read_spenders(daemon, q="notebook")) == 1
    assert "$14.50 this month by one target and 2 unmanaged keys." in daemon.read_page()


@pytest.mark.parametrize(
    "changes",
    [["--limit 50 --until {}"], ["--limit 50 --until 2099-01-01", "--limit 1 --from {}"]],
    ids=["on its last day", "with a scheduled downgrade"],
)
def test_a_limit_increase_shows_its_end(stand, daemon, changes):
    stand.write([], more=PAGE + GROUP)
    until = (stand.times.now() + timedelta(days=3)).date().isoformat()
    for command in ("add acme", "add zeta", *(f"set acme {c.format(until)}" for c in changes)):
        assert stand.call("customer", *command.split()).exit_code == 0
    daemon.restart()
    daemon.wait(SPENDING_POLLS)
    page = Page(daemon.read_page(q="increased"))
    for row in (page.one("li", "row"), page.one("li", "spender")):
        assert re.fullmatch(rf"customers/acme .*Limit increased until \w+, {until}.*", row.text)


def test_every_key_has_a_row_and_a_stopped_spender_says_so(stand, daemon):
    stand.write([], more=PAGE + GROUP)
    make_key(stand, name="laptop")
    for command in ("customer add acme", "customer suspend acme", "keys disable laptop --yes"):
        assert stand.call(*command.split()).exit_code == 0
    daemon.restart()
    daemon.wait(SPENDING_POLLS)
    assert "disabled" in read_spenders(daemon, q="laptop")[0]
    assert "suspended" in read_spenders(daemon, q="acme")[0]
