"""A threshold hook, from the configuration to the backend's receiver."""

import hmac
import json
import threading
from datetime import timedelta

import pytest

from rotator.daemon.jobs import Job
from rotator.secret import Secret
from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.network.loopback import Receiver
from tests.support.scenarios.existing_keys import run
from tests.support.stand import FIELD, eventually

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")

GROUP = """
[[group]]
name = "customers"
policy = "standard"
members = "secret/customers"
secret = "secret/customer-keys/{member}"
key = { limit = 2, limit_reset = "monthly", notify_at = [] }
"""
HOOK = '[[hook]]\non = "threshold"\nat = [80, 100]\n'


@pytest.fixture
def backend():
    with Receiver() as server:
        yield server


def set_up(stand, url, names=("acme",), group=GROUP):
    secret = stand.folder / "hook-secret"
    secret.touch(0o600)
    secret.write_text("signing")
    hook = f'{HOOK}call = "{url}"\nsecret = {{ file = "{secret}" }}\n'
    stand.write([], daemon='resync = "1h"\nwatch = "1h"', more=group + hook)
    stand.sandbox.vault.write("customers", {name: {} for name in names})
    run(stand, "run", "--once")


def served(stand, name):
    return Secret(stand.sandbox.vault.read(f"customer-keys/{name}")["data"][FIELD]).sha256()


def spend(stand, amount, name="acme"):
    stand.sandbox.account.spend(served(stand, name), amount)


def take(backend):
    events = [json.loads(message.body) for message in backend.messages]
    backend.messages.clear()
    return [(event["member"], event["percent"], event["spent"], event["limit"]) for event in events]


def poll(*daemons):
    for daemon in daemons:
        daemon._account_watcher._next_listing_at = 0
        daemon._jobs[Job.LISTING].start()
    for job in (Job.LISTING, Job.THRESHOLDS):
        for daemon in daemons:
            daemon._jobs[job].join(60)


@pytest.mark.parametrize("over_limit", ["", ', over_limit = "disable"'])
def test_a_backend_hears_of_each_threshold_and_again_after_an_increase(stand, backend, over_limit):
    set_up(stand, backend.url(), group=GROUP.replace(" = [] ", f" = []{over_limit} "))
    assert not backend.messages, "a new key is no threshold event"
    spend(stand, 1.625)
    run(stand, "run", "--once")
    (message,) = backend.messages
    digest = hmac.new(b"signing", message.body, "sha256").hexdigest()
    assert message.headers["x-rotator-signature"] == f"sha256={digest}"
    assert take(backend) == [("acme", 80, 1.625, 2)]
    run(stand, "rotate", "acme")
    spend(stand, 0.375)
    for _ in range(2):
        run(stand, "run", "--once")
    assert take(backend) == [("acme", 100, 2, 2)]
    run(stand, "customer", "set", "acme", "--limit", "5", "--until", "friday")
    run(stand, "run", "--once")
    assert not backend.messages
    spend(stand, 2)
    run(stand, "run", "--once")
    assert not backend.messages, "a third of the increase is left"
    spend(stand, 0.5)
    run(stand, "run", "--once")
    assert take(backend) == [("acme", 80, 4.5, 5)]
    run(stand, "customer", "set", "acme", "--limit", "default")
    run(stand, "run", "--once")
    assert take(backend) == [("acme", 100, 4.5, 2)]


@pytest.mark.parametrize(("pattern", "count"), [("customers", 1), ("customers/*", 1), ("acme", 0)])
def test_a_threshold_hook_can_name_a_group(stand, backend, pattern, count):
    set_up(stand, backend.url())
    stand.path.write_text(f'{stand.path.read_text()}targets = ["{pattern}"]\n')
    spend(stand, 2)
    run(stand, "run", "--once")
    assert len(take(backend)) == count
    assert ("no target matches" in stand.call("check", "--offline").output) == (not count)


def test_another_hook_that_names_a_group_gets_a_warning(stand):
    hook = '[[hook]]\non = "published"\ncall = ["true"]\ntargets = ["customers"]\n'
    stand.write([], more=GROUP + hook)
    output = " ".join(stand.call("check", "--offline").output.split())
    assert "no target matches 'customers': for the group's customers, write 'customers/*'" in output


def test_a_command_gets_an_applications_event_as_variables(embedded):
    output = embedded.folder / "event"
    script = f"echo $ROTATOR_TARGET,$ROTATOR_MEMBER,$ROTATOR_PERCENT,$ROTATOR_UNTIL >> {output}"
    embedded.write(more=f'{HOOK}call = ["sh", "-c", "{script}"]\n')
    embedded.path.write_text(f"{embedded.path.read_text()}key = {{ limit = 10 }}\n")
    run(embedded, "run", "--once")
    embedded.sandbox.account.spend(embedded.served(), 8)
    for _ in range(2):
        embedded.call("run", "--once")
    assert output.read_text() == "billing-api,,80,\n"


def test_two_daemons_deliver_each_event_once(stand, backend):
    names = [f"c{number}" for number in range(5)]
    set_up(stand, backend.url(), names)
    with running(stand) as first, running(stand) as second:
        wait_until_resynced(first)
        wait_until_resynced(second)
        for name in names:
            spend(stand, 1.75, name)
            poll(first, second)
        poll(second)
        poll(first)
    assert take(backend) == [(name, 80, 1.75, 2) for name in names]


def test_a_hanging_receiver_delays_no_suspension(stand):
    is_called, may_respond = threading.Event(), threading.Event()

    class Hanging(Receiver):
        def serve(self, connection):
            is_called.set()
            may_respond.wait(120)
            super().serve(connection)

    with Hanging() as backend:
        set_up(stand, backend.url())
        spend(stand, 1.75)
        key = served(stand, "acme")
        with running(stand) as daemon:
            wait_until_resynced(daemon)
            daemon._jobs[Job.LISTING].start()
            assert is_called.wait(60)
            stand.sandbox.vault.write("customers", {"acme": {"state": "suspended"}})
            daemon._jobs[Job.RESYNC].start()
            eventually(lambda: not stand.sandbox.account.works(key), "the suspension")
            assert any(busy.call == "hook.run" for busy in daemon.state.watchdog.activities())
            may_respond.set()


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ('on = "threshold"\ncall = ["true"]', "needs percentages"),
        ('on = "published"\nat = [80]\ncall = ["true"]', 'needs `on = "threshold"`'),
        ('on = "threshold"\nat = [80]\ncall = "notify"', "set `key.notify_at`"),
        ('on = "threshold"\nat = [0]\ncall = ["true"]', "at least 1"),
        ('on = "threshold"\nat = [101]\ncall = ["true"]', "at most 100"),
        ('on = "threshold"\nat = [0.8]\ncall = ["true"]', "hook[0].at"),
    ],
)
def test_a_hook_that_could_not_work_is_refused(stand, settings, problem):
    stand.write(more=f"[[hook]]\n{settings}\n")
    result = stand.call("check", "--offline")
    assert result.exit_code != 0
    assert problem in " ".join(result.output.split())


def test_a_new_trial_that_is_nearly_spent_before_the_first_run_gets_its_warning(stand, backend):
    set_up(stand, backend.url(), names=(), group=GROUP.replace("monthly", "never"))
    run(stand, "customer", "add", "acme")
    spend(stand, 1.75)
    run(stand, "run", "--once")
    assert take(backend) == [("acme", 80, 1.75, 2)]


def test_an_increase_that_ends_is_reported_once_it_has_stopped_the_key(stand, backend):
    set_up(stand, backend.url())
    spend(stand, 1)
    run(stand, "customer", "set", "acme", "--limit", "9", "--until", "friday")
    run(stand, "run", "--once")
    spend(stand, 2)
    stand.times.advance(timedelta(days=7))
    for expected in ([], [("acme", 100, 3, 2)]):
        run(stand, "run", "--once")
        assert take(backend) == expected
