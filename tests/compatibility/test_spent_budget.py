"""The previous release leaves the record of a spent budget, and of its page, as they are."""

from datetime import timedelta

import pytest

from rotator.sandbox.openrouter import Budget
from tests.compatibility.history import PREVIOUS
from tests.support.clock import skip_sleeps
from tests.support.notifications import configure_lists
from tests.support.releases.stages import Program
from tests.support.scenarios.existing_keys import run
from tests.support.scenarios.unmanaged import make_key


@pytest.mark.parametrize("store", ["stand", "embedded"])
def test_an_outage_outlasts_the_previous_release_and_pages_once(
    request, monkeypatch, receiver, pager, released, store
):
    stand = request.getfixturevalue(store)
    skip_sleeps(stand.times, monkeypatch.setattr)
    stand.write(more=f"[notify]\n{configure_lists(stand.folder, to=receiver, urgent=pager)}")
    account = stand.sandbox.account
    account.budgets.append(Budget("workspace", account.default_workspace, 5))
    runaway = make_key(stand, "notebook")
    account.spend(runaway, 5)
    run(stand, "run", "--once")
    account.set_deleted(runaway)  # Now only the stored alarm shows the outage.
    stand.times.advance(timedelta(minutes=1))
    old = Program(stand, released(PREVIOUS))
    for words in (("run", "--once"), ("audit", "verify")):
        result = old.run_shifted(*words)
        assert result.returncode == 0, result.stdout + result.stderr
    stand.times.advance(timedelta(minutes=1))
    run(stand, "run", "--once")
    assert "budget is spent" in run(stand, "status", code=3)
    assert len(pager.take()) == 1
