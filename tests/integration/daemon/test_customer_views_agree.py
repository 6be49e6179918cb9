"""Property: all views show the same access for a customer, below and above every size threshold.

A seed gives each customer a history. The expected access follows from that history, without using
rotator's code. Commands are compared with it while changes of the list are still pending, and again
with the status page and the metrics after a daemon has applied those changes.
"""

import random
import re
from collections import Counter
from contextlib import contextmanager
from datetime import timedelta

import pytest
from prometheus_client.parser import text_string_to_metric_families

from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter import Budget
from tests.support.daemon.harness import (
    list_keys_now,
    running,
    wait_until_idle,
    wait_until_resynced,
    web_views,
)
from tests.support.html_page import parse_spenders
from tests.support.scenarios.customers import GROUP, SIBLING_GROUP, key_of, patch
from tests.support.stand import FIELD
from tests.support.tiers import FULL

pytestmark = pytest.mark.usefixtures("fixed_date")

THRESHOLDS = (
    "rotator.services.customers.group_summary.MAX_CUSTOMER_LOOKUPS",
    "rotator.services.customers.listing.MAX_CUSTOMER_LOOKUPS",
    "rotator.services.status.customers.MAX_CUSTOMER_LOOKUPS",
    "rotator.services.status.observation.MAX_POLICY_LOOKUPS",
    "rotator.cli.common.status_format._MAX_OK_ROWS",
    "rotator.cli.common.status_format._MAX_NOTES",
    "rotator.web.metrics.MAX_TARGETS_WITH_SERIES",
    "rotator.web.page.TARGETS_PER_PAGE",
)
"""The constants at which a view reads or shows less, because there are many customers."""

ACCESS = ("active", "suspended", "ended")

HISTORIES = {
    # name: (steps, access before the daemon has run, access afterwards)
    "plain": ("", "active", "active"),
    "adopted": ("", "active", "active"),
    "spent": ("spend run", "active", "active"),
    "suspended": ("suspend", "suspended", "suspended"),
    "ended": ("write-ended run", "ended", "ended"),
    "locked": ("lock write-active run", "suspended", "suspended"),
    "locked-held": ("hold lock write-active", "suspended", "suspended"),
    "locked-ended": ("lock write-ended run", "ended", "ended"),
    "ending": ("run write-ended", "ended", "ended"),
    "resuming": ("write-suspended run write-active", "suspended", "active"),
    "returning": ("write-ended run write-active", "ended", "active"),
}


@contextmanager
def thresholds_at(size):
    """Set every threshold to `size`."""
    with pytest.MonkeyPatch.context() as patched:
        for name in THRESHOLDS:
            patched.setattr(name, size)
        yield


def live(stand, histories):
    """Take each customer through its history. All customers share the one `run` in the middle."""
    for name, history in histories.items():
        if history == "adopted":
            stand.sandbox.vault.write(f"keys/{name}", {FIELD: stand.make_key()})
    patch(stand, **dict.fromkeys(histories))
    assert stand.call("run", "--once").exit_code == 0
    for half in 0, 2:
        for name, history in histories.items():
            for step in HISTORIES[history][0].partition("run")[half].split():
                take_step(stand, name, step)
        if half == 0:
            assert stand.call("run", "--once").exit_code == 0


def take_step(stand, name, step):
    commands = {
        "suspend": ("customer", "suspend", name),
        "lock": ("customer", "suspend", name, "--lock"),
        "hold": ("hold", f"customers/{name}", "--why", "test"),
    }
    if step in commands:
        assert stand.call(*commands[step]).exit_code == 0
    elif step == "spend":
        stand.sandbox.account.spend(key_of(stand, name)["hash"], 25.0)
    else:
        patch(stand, **{name: {"state": step.removeprefix("write-")}})


def listed_access(stand, *options):
    members = stand.document("customer", "list", *options)["members"]
    return {member["name"]: member["state"] for member in members}


def words(result):
    return " ".join(result.stdout.split())


def compare_commands(stand, expected, at_limit):
    counts = Counter(expected.values())
    members = stand.document("customer", "list")["members"]
    assert {member["name"]: member["state"] for member in members} == expected
    for member in members:
        if member["state"] != "active" and member["can_spend"] is not None:
            assert (member["can_spend"] == 0) == key_of(stand, member["name"])["disabled"]

    (group,) = stand.document("status")["groups"]
    assert Counter({access: group[access] for access in ACCESS}) == counts
    assert (group["coming"], group["without_key"]) == (0, [])

    output = words(stand.call("check", *(f"customers/{name}" for name in expected)))
    assert (
        f"{counts['active'] - at_limit} targets with a working key; {counts['suspended']} "
        f"suspended; {counts['ended']} ended; {at_limit} at their spending limit"
    ) in output
    stopped = dict(re.findall(r"customers/(\S+) is (suspended|ended),", output))
    assert dict.fromkeys(expected, "active") | stopped == expected
    for name, access in stopped.items():
        claims_disabled = f"customers/{name} is {access}, so all its keys are disabled"
        assert (claims_disabled in output) == key_of(stand, name)["disabled"]


def compare_states(stand, daemon, expected):
    """Compare the views that show target states, in which a hold precedes a suspension."""
    targets = stand.document("status", *(f"customers/{name}" for name in expected))["targets"]
    states = {target["name"].partition("/")[2]: target["state"] for target in targets}
    for target in targets:
        reasons = {finding["reason"] for finding in target["findings"]}
        assert reasons & set(ACCESS) == {expected[target["name"].partition("/")[2]]} - {"active"}

    page, metrics = web_views(daemon)
    counts = Counter(expected.values())
    summary = ", ".join(f"{counts[access]}&nbsp;{access}" for access in ACCESS)
    assert f"customers: {summary}" in page.render({}).decode()
    for name, state in states.items():
        assert f">customers/{name}<" in page.render({"q": name, "state": state}).decode()

    for name, access in expected.items():
        rows = parse_spenders(page.render({"spend": "all", "q": name}).decode())
        badges = {badge.text for badge in rows[f"customers/{name}"].all("span", "badge")}
        assert badges & set(ACCESS) == {access} - {"active"}

    families = {
        family.name: family.samples
        for family in text_string_to_metric_families(metrics.render().decode())
    }
    members = {s.labels["state"]: s.value for s in families["rotator_group_members"]}
    assert members == Counter(states.values())
    rejected = {s.labels["reason"]: s.value for s in families["rotator_targets_rejected"]}
    assert (rejected["suspended"], rejected["ended"]) == (counts["suspended"], counts["ended"])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5 if FULL else 1))
def test_all_views_agree_on_each_customers_access(stand, seed):
    rng = random.Random(seed)
    chosen = [*HISTORIES, *rng.choices(list(HISTORIES), k=rng.randrange(4))]
    rng.shuffle(chosen)
    histories = {f"c{number:02}": history for number, history in enumerate(chosen)}
    over_limit = rng.choice(("", ', over_limit = "disable"'))
    stand.write([], more=GROUP.replace('"monthly"', f'"monthly"{over_limit}') + "max_ended = 99\n")
    live(stand, histories)
    before = {name: HISTORIES[history][1] for name, history in histories.items()}
    after = {name: HISTORIES[history][2] for name, history in histories.items()}
    # At the threshold; just above it; and with too many customers without a working key as well.
    sizes = len(histories), len(histories) - 1, 1

    # Each comparison runs three commands, so only the full suite takes all sizes in both phases.
    for size in sizes if FULL else sizes[::2]:
        with thresholds_at(size):
            compare_commands(stand, before, chosen.count("spent"))
    started = stand.times()
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        wait_until_idle(daemon, started)
        list_keys_now(daemon)
        for size in sizes if FULL else sizes[1:2]:
            with thresholds_at(size):
                compare_commands(stand, after, chosen.count("spent"))
                compare_states(stand, daemon, after)


def test_the_list_shows_a_spent_budget_at_every_size(stand):
    stand.write([], more=GROUP)
    live(stand, {"acme": "plain", "beta": "plain", "gone": "ended"})
    account = stand.sandbox.account
    account.budgets.append(Budget("workspace", account.default_workspace, 5.0, "monthly"))
    sentence = "acme, beta: The workspace's budget of $5/month is spent, so paid requests"
    for is_spent in False, True:
        account.spend(key_of(stand, "acme")["hash"], 3.0)
        for size in 3, 1:
            with thresholds_at(size):
                output = words(stand.call("customer", "list"))
            assert (sentence in output, output.count("nothing until")) == (is_spent, 2 * is_spent)


def test_the_list_shows_no_stop_until_an_ended_customers_key_is_disabled(stand):
    stand.write([], more=GROUP)
    live(stand, {"acme": "plain", "late": "ending", "gone": "ended"})
    assert [key_of(stand, name)["disabled"] for name in ("late", "gone")] == [False, True]
    members = stand.document("customer", "list")["members"]
    assert [member["name"] for member in members if member["can_spend"] == 0] == ["gone"]


@pytest.mark.usefixtures("advance_clock")
def test_the_list_agrees_with_status_after_the_only_grant_is_spent(stand):
    account = stand.sandbox.account
    account.total_credits = 0
    account.grant_credits = 2
    stand.write([], more=GROUP)
    live(stand, {"acme": "plain"})
    for _ in range(2):
        stand.times.advance(timedelta(days=1))
        account.spend(key_of(stand, "acme")["hash"], 1.0)
        stand.call("run", "--once")
    for command in ("status",), ("customer", "list"), ("spend", "--over", "90"):
        assert "credits are exhausted" in stand.call(*command).output, command


def test_a_lock_is_shown_without_openrouter_and_an_unread_ledger_is_a_warning(stand):
    stand.write([], more=GROUP)
    live(stand, {"acme": "locked", "beta": "plain"})
    stand.sandbox.faults.add(Fault(api="openrouter", kind=FaultKind.ERROR, status=401, count=None))
    for size in 2, 1:
        with thresholds_at(size):
            assert listed_access(stand) == {"acme": "suspended", "beta": "active"}
            assert "1 active, 1 suspended" in stand.call("status").stdout

    stand.sandbox.vault.write("rotator/targets/customers/acme", {"damaged": True})
    warning = " ".join(stand.call("customer", "list").stderr.split())
    assert "failed to read the ledger of customers/acme" in warning


@pytest.mark.slow
def test_a_customer_in_two_groups_has_one_lock_and_one_key(stand):
    stand.write([], more=SIBLING_GROUP.format("eu", 20) + SIBLING_GROUP.format("us", 50))
    active = {"acme": {"state": "active"}, "beta": {"state": "active"}}
    stand.sandbox.vault.write("eu", active)
    assert stand.call("run", "--once").exit_code == 0
    assert stand.call("customer", "suspend", "eu/acme", "--lock").exit_code == 0
    stand.sandbox.vault.write("us", active)
    for size in 2, 1:
        with thresholds_at(size):
            assert listed_access(stand, "--group", "us") == {"acme": "suspended", "beta": "active"}
            assert "us: 1 active, 1 suspended" in stand.call("status").stdout
            assert "one target with a working key; 1 suspended" in words(stand.call("check"))


def file_of(embedded, name):
    return embedded.store / "secret" / "keys" / f"{name}.env"


def add_customers(embedded, *names):
    embedded.write([], more=GROUP)
    assert embedded.call("customer", "add", *names).exit_code == 0


@pytest.mark.slow
def test_a_customer_whose_key_is_rejected_fails_the_check_at_every_size(embedded):
    add_customers(embedded, "deleted", "disabled", "ended", "fine", "pasted")
    targets = embedded.document("status", "--all")["targets"]
    hashes = {target["name"].partition("/")[2]: target["served"]["hash"] for target in targets}
    assert embedded.call("customer", "end", "ended", "--yes").exit_code == 0
    embedded.sandbox.account.set_disabled(hashes["disabled"], disabled=True)
    file_of(embedded, "pasted").write_text(file_of(embedded, "ended").read_text())
    assert embedded.call("run", "--once").exit_code == 3
    embedded.sandbox.account.delete_key(
        f"Bearer {embedded.sandbox.management_key}", hashes["deleted"]
    )

    for size in 5, 4:
        with thresholds_at(size):
            result = embedded.call("check", "deleted", "disabled", "pasted")
            assert result.exit_code == 3
            for name in "deleted", "disabled", "pasted":
                assert f"FAIL served keys: customers/{name}: " in words(result)
            assert "one target with a working key; 1 ended" in words(result)
            assert "without a key" not in words(result)
            for command in "status", "plan":
                result = embedded.call(command)
                assert result.exit_code == 3
                assert "pending" not in result.stdout
                assert (f"`rotator {command} --all`" in words(result)) == (size == 4)
    with thresholds_at(4):
        (group,) = embedded.document("status", code=3)["groups"]
        assert (group["coming"], group["without_key"]) == (0, ["deleted", "disabled", "pasted"])


@pytest.mark.slow
def test_a_suspended_customer_whose_key_is_shared_needs_attention(embedded):
    add_customers(embedded, "acme", "beta")
    file_of(embedded, "beta").write_text(file_of(embedded, "acme").read_text())
    assert embedded.call("customer", "suspend", "beta").exit_code == 3
    advice = "run `rotator rotate customers/acme`"

    for name in "acme", "beta":
        result = embedded.call("status", name)
        assert result.exit_code == 3
        assert advice in words(result)
    for size in 2, 1:
        with thresholds_at(size):
            output = words(embedded.call("check", "beta"))
            assert "customers/beta is suspended, but its key is not disabled yet" in output
            assert advice in output
            assert "disables it now" not in output

    assert embedded.call("rotate", "acme").exit_code == 0
    assert "`rotator run --once` disables it now" in words(embedded.call("check", "beta"))
    assert embedded.call("run", "--once").exit_code == 0
    assert "so all its keys are disabled" in words(embedded.call("check", "beta"))


def test_plan_shows_the_customers_whose_limit_will_change(embedded):
    add_customers(embedded, "acme")
    assert embedded.document("plan")["targets"] == []
    embedded.write([], more=GROUP.replace("20.0", "30.0"))
    assert "customers/acme now change the limit of a key" in words(embedded.call("plan"))
    assert embedded.document("status")["targets"] == []
