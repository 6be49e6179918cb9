"""The previous release runs on reported leaks and on keys with a part of their limit."""

from datetime import timedelta

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program
from tests.support.scenarios.customers import GROUP, key_of, patch, spend
from tests.support.scenarios.existing_keys import run

pytestmark = pytest.mark.slow


def test_the_previous_release_preserves_an_accepted_report(stand, released):
    stand.write([], more=GROUP)
    patch(stand, acme={})
    run(stand, "run", "--once")
    leaked = key_of(stand, "acme")["hash"]
    patch(stand, acme={"leaked": leaked})
    run(stand, "run", "--once")
    replacement = key_of(stand, "acme")["hash"]

    def read_entry():
        secrets = stand.sandbox.vault
        documents = (secrets.read(path)["data"] for path in secrets.secrets)
        (entry,) = (document["members"]["acme"] for document in documents if "members" in document)
        return entry

    report = read_entry()["leaked"]
    patch(stand, acme={"limit": 30})
    previous = Program(stand, released(PREVIOUS))
    for command in ("run --once", "status", "audit verify"):
        previous.do(command)
    assert (read_entry()["limit"], read_entry()["leaked"]) == (30, report)

    run(stand, "run", "--once")
    assert key_of(stand, "acme")["hash"] == replacement != leaked
    assert stand.issued()[leaked]["disabled"]


@pytest.mark.organization
@pytest.mark.usefixtures("early_in_a_month")
def test_the_previous_release_runs_on_advances_and_remainders(stand, released):
    account = stand.sandbox.account
    plans = '[group.plan.monthly]\nlimit = 20\nlimit_reset = "monthly"\n[group.plan.console]\n'
    plans += "[group.plan.prepaid]\nprepaid = true\n"
    for name, reset in (("guardrail", "monthly"), ("trial", None)):
        guardrail = account.add_guardrail()
        account.add_policy("budget", synced_from=guardrail, limit_usd=20.0, reset_interval=reset)
        plans += f'[group.plan.{name}]\nguardrail = "{guardrail}"\n'
    group = GROUP.partition("key =")[0].replace("standard", "on-request")
    stand.write([], more=f"{group}max_ended = 9\n{plans}")
    entries = {name: {"plan": name} for name in ("monthly", "console", "guardrail", "trial")}
    patch(stand, **entries, prepaid={"plan": "prepaid", "limit": 20})
    names = [*entries, "prepaid"]
    previous = Program(stand, released(PREVIOUS))

    def list_limits():
        return [key_of(stand, name)["limit"] for name in names]

    def run_previous(minutes):
        stand.times.advance(timedelta(minutes=minutes))
        for command in ("run --once", "status", "audit verify --ledgers"):
            result = previous.run_shifted(*command.split())
            assert result.returncode == 0, result.stdout + result.stderr

    run(stand, "run", "--once")
    limit = {"limit": 20, "limit_reset": "monthly"}
    bearer = f"Bearer {stand.sandbox.management_key}"
    account.update_key(bearer, key_of(stand, "console")["hash"], limit)
    for name in names:
        spend(stand, name, 5)
    patch(stand, **{name: {"leaked": key_of(stand, name)["hash"]} for name in names})
    run(stand, "run", "--once")
    assert list_limits() == [1.5] * 5
    stand.times.advance(timedelta(minutes=15))
    run(stand, "run", "--once")
    assert list_limits() == [15] * 5

    run_previous(15)
    assert list_limits() == [20, 15, 15, 15, 15]
    ledger = stand.sandbox.vault.read("rotator/targets/customers/console")["data"]
    assert ledger["extensions"]["console_limit"]["suspended_until"] is None, "taken for an edit"
    run_previous(31 * 24 * 60)
    assert list_limits() == [20, 20, None, 15, 15]
    run(stand, "run", "--once")
    assert list_limits() == [20, 20, None, 15, 15]


@pytest.mark.usefixtures("early_in_a_month")
def test_a_remainder_of_either_release_outlives_no_removed_limit(stand, released):
    group = GROUP.replace("standard", "on-request")
    stand.write([], more=group)
    patch(stand, old={}, new={})
    run(stand, "run", "--once")
    previous = Program(stand, released(PREVIOUS))
    for name in ("old", "new"):
        spend(stand, name, 15)
    assert previous.run_shifted("rotate", "old").returncode == 0
    run(stand, "rotate", "new")
    run(stand, "run", "--once")
    assert [key_of(stand, name)["limit"] for name in ("old", "new")] == [5, 5]
    stand.write([], more=group.partition("key =")[0])
    stand.times.advance(timedelta(days=31))
    result = previous.run_shifted("run", "--once")
    assert [key_of(stand, name)["limit"] for name in ("old", "new")] == [20, 20], result.stderr
