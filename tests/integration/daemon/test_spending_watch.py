"""What the daemon collects about the whole account for its status page, and when."""

import re
from contextlib import contextmanager
from datetime import timedelta

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter.records import key_hash
from tests.support.clock import ShiftedClock
from tests.support.daemon.harness import running, wait_until_resynced, web_views
from tests.support.daemon.http_server import table
from tests.support.stand import eventually

pytestmark = pytest.mark.usefixtures("fixed_date")

PUBLIC = "0.0.0.0"  # noqa: S104 - only a setting: these tests start no web server


@pytest.fixture(autouse=True)
def _spending_in_another_workspace(stand, fixed_date, monkeypatch):
    for name, value in stand.environment.items():
        monkeypatch.setenv(name, value)
    account = stand.sandbox.account
    body = {"name": "skunkworks", "workspace_id": account.add_workspace("Lab", "lab")}
    stand.times.shift = -timedelta(days=1)
    key = account.create_key(f"Bearer {stand.sandbox.management_key}", body)["data"]["hash"]
    account.spend(key, 7.25, model="lab/model")
    stand.times.shift = timedelta()


def inject(stand, kind=FaultKind.LATENCY, seconds=0, **options):
    """Add a fault to the route, by default a harmless one. Return a function that counts its hits."""
    faults = stand.sandbox.faults
    number = faults.add(Fault(kind=kind, path="*/activity", count=None, seconds=seconds, **options))
    return lambda: faults.hits(number)


def read_page(daemon):
    eventually(lambda: not daemon.state.watchdog.activities(), "the jobs have finished")
    daemon._spending_watcher._activity_job.join(60)
    return web_views(daemon)[0].render({}).decode()


@contextmanager
def resynced(stand, http):
    stand.write(more=http)
    with running(stand, ShiftedClock()) as daemon:
        wait_until_resynced(daemon)
        yield daemon


def list_keys_after(daemon, **delay):
    daemon.state.clock.shift += timedelta(**delay)
    daemon._account_watcher._poll_key_listing()
    return read_page(daemon)


@pytest.mark.table
@pytest.mark.parametrize(
    ("http", "is_shown"),
    [
        (table(), True),
        (table(more="show_account = false"), False),
        (table(host=PUBLIC, more="page = true\nshow_account = true"), True),
        (table(host=PUBLIC, more="page = true"), False),
        (table(host=PUBLIC, more="show_account = true"), False),
        ("", False),
    ],
    ids=["loopback", "hidden", "allowed", "public page", "no page", "no server"],
)
def test_the_account_is_requested_and_shown_only_where_that_is_allowed(stand, http, is_shown):
    count_requests = inject(stand)
    with resynced(stand, http) as daemon:
        eventually(lambda: daemon.state.credit, "the credits were read")
        page = read_page(daemon)
    assert [text in page for text in ("skunkworks", "lab/model", "$992.75")] == [is_shown] * 3
    assert count_requests() == is_shown + 1, "the first forecast makes one request"


@pytest.mark.slow
def test_a_failure_is_shown_beside_the_rest_and_retried_after_an_hour(stand):
    count_requests = inject(stand, FaultKind.ERROR)
    with resynced(stand, table()) as daemon:
        page = read_page(daemon)
        assert "by day and model is unavailable" in page
        assert "The only target is healthy" in page
        assert 'class="notice' not in page
        # This listing covers only the default workspace.
        assert "skunkworks" in list_keys_after(daemon, minutes=50)
        eventually(lambda: daemon.state.credit, "the first forecast has made its request")
        assert count_requests() == 2
        stand.sandbox.faults.clear()
        page = list_keys_after(daemon, minutes=11)
        assert "lab/model" in page
        assert "by day and model is unavailable" not in page


def test_a_hanging_request_delays_no_rotation(stand):
    count_requests = inject(stand, seconds=600)
    with resynced(stand, table()) as daemon:
        eventually(count_requests, "the activity is requested")
        first = stand.served()
        daemon.rotate_all()
        eventually(lambda: stand.served() != first, "the key is rotated")
        assert (daemon.state.activity, daemon.state.activity_error) == (None, None)
        stand.sandbox.faults.clear()


def monitor_only(stand, http):
    stand.write((), more=http)
    setting = "[openrouter]\nwarn_unmanaged_keys = true\n"
    stand.path.write_text(stand.path.read_text().replace("[openrouter]\n", setting))
    return running(stand, ShiftedClock())


@pytest.mark.parametrize("is_shown", [True, False])
def test_a_surge_in_another_workspace_is_named_beside_the_chart_with_its_age(stand, is_shown):
    (key,) = (hash_ for hash_, key in stand.issued().items() if key["name"] == "skunkworks")
    stand.sandbox.account.spend(key, 300)
    with monitor_only(stand, table(more=f"show_account = {str(is_shown).lower()}")) as daemon:
        wait_until_resynced(daemon)
        read_page(daemon)
        page = list_keys_after(daemon, minutes=50)
    texts = ("skunkworks", r"has spent \$300 today", "spending by <b>“skunkworks”", r"figures 5\dm")
    assert [bool(re.search(text, page)) for text in texts] == [is_shown] * 4


@pytest.mark.slow
def test_without_targets_the_spending_of_a_deleted_key_is_saved_immediately(stand):
    key = key_hash(stand.make_key())
    with monitor_only(stand, table()) as daemon:
        wait_until_resynced(daemon)
        list_keys_after(daemon, seconds=10)
        stand.sandbox.account.spend(key, 9)
        list_keys_after(daemon, seconds=10)
        stand.sandbox.account.set_deleted(key)
        list_keys_after(daemon, seconds=10)
        assert stand.document("spend")["other_keys"]["spent"] == 16.25


def test_the_figures_of_one_workspace_are_not_called_the_account(stand):
    stand.sandbox.account.only_workspace = stand.sandbox.account.default_workspace
    with resynced(stand, table()) as daemon:
        assert "only a part of the account" in read_page(daemon)
