"""The budget of a workspace that has only unmanaged keys."""

from contextlib import closing
from copy import replace
from datetime import timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter import Budget
from tests.support.daemon.timed_daemon import TimedDaemon
from tests.support.html_page import Page
from tests.support.notifications import configure_lists
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.unmanaged import make_key, monitor_unmanaged_keys

pytestmark = pytest.mark.usefixtures("fixed_date")

HOUR = 3600
SPENT = "lab has reached $15/day, so OpenRouter rejects the requests of all its keys"


def configure(stand, targets=(), more=""):
    stand.write(targets, 'every = "365d"', more=more)
    monitor_unmanaged_keys(stand)


def add_workspace(stand, name, spent, workspace=None):
    """Give a workspace a daily budget of $15, and return the hash of its only key."""
    account = stand.sandbox.account
    workspace = workspace or account.add_workspace(name, name)
    account.budgets.append(Budget("workspace", workspace, 15, "daily"))
    key = make_key(stand, f"key of {name}", workspace_id=workspace)
    account.spend(key, spent)
    return key


@pytest.fixture
def daemon(stand, monkeypatch):
    """A daemon that is not started yet, at 21:30 UTC."""
    now = stand.times()
    stand.times.advance(now.replace(hour=21, minute=30) + timedelta(days=1) - now)
    with closing(TimedDaemon(stand, monkeypatch)) as daemon:
        yield daemon


def start(daemon):
    """Start the daemon with few polls, so that an hour passes quickly."""
    path = daemon.stand.path
    text = path.read_text().replace('heartbeat = "100ms"', 'heartbeat = "1m"\nwatch = "10m"')
    path.write_text(text)
    daemon.restart()


@pytest.mark.usefixtures("advance_clock")
@pytest.mark.parametrize(
    ("targets", "spent", "pages", "notifications"),
    [((), 15, 1, 1), (("shop",), 15, 0, 1), ((), 14, 0, 0)],
)
def test_a_spent_budget_pages_only_without_targets(
    stand, receiver, pager, targets, spent, pages, notifications
):
    notify = f"[notify]\n{configure_lists(stand.folder, to=receiver, urgent=pager)}"
    configure(stand, targets, notify)
    add_workspace(stand, "lab", spent)
    assert [stand.call("run", "--once").exit_code for _ in range(2)] == [0, 0]
    assert len(pager.take()) == pages
    assert sum(SPENT in message["body"] for message in receiver.messages) == notifications
    assert stand.call("status").exit_code == (3 if pages else 0)
    over = " ".join(stand.call("spend", "--over", "80").output.split())
    assert (SPENT in over) == bool(notifications)


@pytest.mark.usefixtures("advance_clock")
@pytest.mark.parametrize("cause", ["no monitoring", "disabled key"])
def test_a_workspace_without_a_monitored_key_costs_no_request(stand, cause):
    configure(stand)
    key = add_workspace(stand, "lab", 15)
    if cause == "disabled key":
        stand.sandbox.account.set_disabled(key, disabled=True)
    else:
        stand.write(())
    stand.call("run", "--once")
    assert stand.sandbox.calls.count("openrouter", path="*/budgets") == 0


def test_the_page_shows_the_outage_between_resyncs_and_until_the_reset(stand, daemon):
    configure(stand, more="[http]\n")
    add_workspace(stand, "lab", 15)
    add_workspace(stand, "office", 1)
    start(daemon)
    for _ in range(2):
        assert daemon.read_verdict()[:2] == ("bad", "A budget is spent")
        assert "rotator add" not in daemon.read_page(), "that is no remedy"
        rows = Page(daemon.read_page(spend="all")).all("li", "spender")
        assert ["key of lab" in row.text for row in rows if "budget spent" in row.text] == [True]
        daemon.wait(HOUR * 1.2)
    daemon.wait(HOUR * 0.3)
    assert daemon.read_verdict()[0] == "fine"


def test_a_raised_budget_ends_the_outage_at_the_next_resync(stand, daemon):
    configure(stand)
    add_workspace(stand, "lab", 15)
    start(daemon)
    assert daemon.read_verdict()[0] == "bad"
    budgets = stand.sandbox.account.budgets
    budgets[0] = replace(budgets[0], limit_usd=20)
    daemon.wait(HOUR * 1.1)
    assert daemon.read_verdict()[0] == "fine"


def test_a_page_that_hides_the_account_omits_the_warning(stand, daemon):
    configure(stand, ["shop"], "[http]\nshow_account = false\n")
    add_workspace(stand, "lab", 15)
    start(daemon)
    assert 'kind="unmanaged_budget_spent"} 1' in daemon.read_metrics()
    assert SPENT not in daemon.read_page()


def test_ten_workspaces_cost_a_daemon_at_most_ten_requests_an_hour(stand, daemon):
    configure(stand)
    add_workspace(stand, "default", 1, stand.sandbox.account.default_workspace)
    for number in range(9):
        add_workspace(stand, f"team-{number}", 1)
    start(daemon)
    calls = stand.sandbox.calls
    counts = [calls.count("openrouter", path="*/budgets")]
    daemon.wait(HOUR / 2)
    for _ in range(2):
        calls.reset()
        daemon.wait(HOUR)
        counts.append(calls.count("openrouter", path="*/budgets"))
    assert counts[0] == max(counts) == 10


@pytest.mark.usefixtures("advance_clock")
def test_an_unreadable_customer_list_does_not_make_an_experiment_page(stand, receiver, pager):
    configure(
        stand, (), f"[notify]\n{configure_lists(stand.folder, to=receiver, urgent=pager)}{GROUP}"
    )
    assert stand.call("customer", "add", "acme").exit_code == 0
    add_workspace(stand, "lab", 15)
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, path="*/data/customers", status=403, count=None)
    )
    stand.call("run", "--once")
    assert SPENT not in str(pager.take())
    assert SPENT in str(receiver.messages)
