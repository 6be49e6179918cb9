"""An old key that an idle application may have cached, also if two targets had that key."""

from datetime import timedelta

import pytest

from rotator.sandbox.openrouter import key_hash
from tests.support.notifications import configure_lists

DAY = timedelta(days=1)
POLICY = 'every = "365d"\ngrace = "4d"\nquarantine = "1h"'

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")


class Applications:
    """Targets that have shared one key, which has spent, until a rotation just now."""

    def __init__(self, stand, receiver, pager, *names):
        self.stand = stand
        notify = configure_lists(stand.folder, to=receiver, urgent=pager)
        stand.write(names, POLICY, more=f"[notify]\n{notify}")
        self.cached = stand.make_key()
        self.hash = key_hash(self.cached)
        for name in names:
            stand.put(self.cached, name)
        self.use(self.cached)
        stand.times.advance(DAY)
        assert stand.call("rotate", *names, "--yes").exit_code == 0

    def use(self, key):
        self.stand.sandbox.account.complete(f"Bearer {key}", {})

    def switch(self, name):
        self.use(self.stand.value(name))

    def run_after(self, *days):
        """Run rotator after each pause, and return the exit codes."""
        codes = []
        for pause in days:
            self.stand.times.advance(pause * DAY)
            codes.append(self.stand.call("run", "--once").exit_code)
        return codes

    @property
    def is_enabled(self):
        key = self.stand.issued()[self.hash]
        return not (key["disabled"] or key["deleted"])

    def remove_from_configuration(self, name):
        tables = self.stand.path.read_text().split("[[target]]")
        kept = (table for table in tables if f'name = "{name}"' not in table)
        self.stand.path.write_text("[[target]]".join(kept))


def test_an_abandoned_key_stays_enabled_and_is_reported_once_without_a_page(stand, receiver, pager):
    apps = Applications(stand, receiver, pager, "shop")
    assert apps.run_after(0, 5, 7, 22.9) == [0] * 4
    assert not receiver.messages
    assert apps.run_after(0.2, 1, 60) == [3] * 3
    (message,) = receiver.messages
    assert "No newer key has made a paid request. If the application" in message["body"]
    assert (apps.is_enabled, pager.messages) == (True, [])
    assert stand.call("retire", "shop", apps.hash[:12]).exit_code == 0
    assert (apps.run_after(0), apps.is_enabled) == ([0], False)


def test_a_shared_key_waits_for_each_target(stand, receiver, pager):
    apps = Applications(stand, receiver, pager, "busy", "weekly")
    apps.switch("busy")
    assert apps.run_after(0, 5, 7, 7) == [0] * 4
    assert apps.is_enabled
    assert "That includes weekly." in stand.call("status", "busy").stdout
    apps.switch("weekly")
    assert apps.run_after(1) == [0]
    assert (apps.is_enabled, receiver.messages) == (False, [])


def test_only_the_idle_target_of_a_shared_key_is_blocked(stand, receiver, pager):
    apps = Applications(stand, receiver, pager, "busy", "weekly")
    apps.switch("busy")
    apps.run_after(0, 5, 31)
    targets = stand.document("status", code=3)["targets"]
    assert {row["name"]: row["state"] for row in targets} == {"busy": "ok", "weekly": "blocked"}


def test_a_shared_key_waits_for_a_target_of_another_configuration(stand, receiver, pager):
    apps = Applications(stand, receiver, pager, "busy", "weekly")
    apps.switch("busy")
    apps.run_after(0)
    apps.remove_from_configuration("weekly")
    assert apps.run_after(5, 7) == [0, 0]
    assert stand.call("status").exit_code == stand.call("status", "busy").exit_code == 0
    assert apps.run_after(24) == [3]
    assert apps.is_enabled
    assert "No newer key of weekly has made a paid request" in receiver.messages[0]["body"]
    assert "No newer key of another target" in stand.call("status").stdout


@pytest.mark.parametrize("names", [("busy", "standby"), ("standby", "busy")], ids="-".join)
def test_a_target_knows_that_rotator_removed_its_shared_key(stand, receiver, pager, names):
    """The key's last use looks like standby's, and the deletion is due at the very next run."""
    apps = Applications(stand, receiver, pager, *names)
    apps.run_after(0, 5)
    apps.use(apps.cached)
    apps.run_after(0.1)
    assert stand.call("retire", "busy").exit_code == 0
    assert stand.call("status", "standby").stdout.count("The key was disabled.") == 1
    assert apps.run_after(0.1, 0.1, 0.1) == [0] * 3
    assert stand.issued()[apps.hash]["deleted"]
    assert not pager.messages
    assert [target["outages"] for target in stand.document("status")["targets"]] == [[], []]


@pytest.mark.parametrize("is_overwritten", [False, True])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_no_view_calls_a_stopped_key_blocked(stand, receiver, pager, is_deleted, is_overwritten):
    apps = Applications(stand, receiver, pager, "shop")
    assert apps.run_after(0, 5, 31)[-1] == 3
    if is_overwritten:
        stand.put("placeholder", "shop")
        apps.run_after(0)
    views = (["status"], ["status", "--json"], ["status", "shop"], ["status", "shop", "--json"])
    assert all("blocked" in stand.call(*view).stdout for view in views)
    if is_deleted:
        stand.sandbox.account.set_deleted(apps.hash)
    else:
        stand.sandbox.account.set_disabled(apps.hash, disabled=True)
    for view in views:
        lines = stand.call(*view).stdout.splitlines()
        without_history = "".join(line for line in lines if " UTC  " not in line)
        assert "blocked" not in without_history, view
        assert "enabled" not in without_history, view


@pytest.mark.parametrize("has_switched", [False, True])
def test_a_check_is_no_proof_that_a_free_application_has_switched(stand, has_switched):
    def call(key):
        stand.times.advance(DAY)
        stand.sandbox.account.complete(f"Bearer {key}", {"model": "sandbox/echo:free"})

    stand.sandbox.account.deviations.key_lookup_counts_as_use = True
    stand.write(["shop"], POLICY)
    cached = stand.make_key()
    stand.put(cached, "shop")
    call(cached)
    assert stand.call("rotate", "shop", "--yes").exit_code == 0
    if has_switched:
        call(stand.value("shop"))
    stand.times.advance(DAY)
    assert stand.call("check").exit_code == 0
    stand.times.advance(5 * DAY)
    stand.call("run", "--once")
    assert stand.issued()[key_hash(cached)]["disabled"] is has_switched
