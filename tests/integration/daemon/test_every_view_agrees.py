"""Property: whenever an application's request is rejected, every view names the reason.

Each seed generates a fleet whose targets have random settings and histories. The sandbox decides which
requests are rejected and why, without using rotator's code. The views are compared with that before a
daemon has repaired anything, after its resync, and after a pass without a key listing.
"""

import hashlib
import html
import json
import random
import re
from collections import Counter
from datetime import timedelta

import pytest
from prometheus_client.parser import text_string_to_metric_families

from rotator.core.reasons import Reason
from rotator.sandbox.openrouter import ApiError, Budget
from rotator.web.customer_status import get_customer_status
from tests.support.daemon.harness import (
    list_keys_now,
    running,
    wait_until_idle,
    wait_until_resynced,
    web_views,
)
from tests.support.html_page import Page, parse_spenders
from tests.support.scenarios.customers import GROUP, patch
from tests.support.scenarios.unmanaged import make_key
from tests.support.stand import FIELD, eventually
from tests.support.tiers import FULL

pytestmark = pytest.mark.usefixtures("fixed_date")

REASONS = {
    "limit": {"limit_spent", "over_limit"},
    "budget": {"budget_spent"},
    "disabled": {"disabled", "disabled_by_hand", "suspended", "ended", "over_limit"},
    "deleted": {"gone", "suspended", "ended"},
    "expired": {"expired", "access_over", "suspended", "ended"},
    "no key": {"secret_deleted", "withdrawn", "suspended", "ended", "over_limit"},
}
"""For each cause that the sandbox knows, the reasons that a view may report for it."""

DECLARED = {
    "suspended": "suspended",
    "ended": "ended",
    "over_limit": "at their spending limit",
    "limit_spent": "at their spending limit",
    "budget_spent": "at their spending limit",
}
"""Reasons that do not fail a command, and the phrases with which `check` counts them."""

BADGES = {
    "limit": {"limit reached", "disabled"},
    "budget": {"budget spent"},
    "disabled": {"disabled", "suspended", "ended"},
    "deleted": {"no usable key", "suspended", "ended"},
    "expired": {"no usable key", "suspended", "ended"},
    "no key": {"no usable key", "disabled", "suspended", "ended"},
    "workspace": {"budget spent"},
    "credits": {"no credits"},
}
"""For each cause, the badges that a spending row may have."""

ACCOUNT_STOPS = {
    "workspace": ("budget_spent", "$777/month"),
    "credits": ("credits_exhausted", "credits are exhausted"),
}
"""The causes that stop every target, with their reason and the words that operators read."""

CONFIGURED_LIMITS = (
    "",
    "",
    'key = { limit = 10.0, limit_reset = "monthly" }',
    'key = { limit = 10.0, limit_reset = "never" }',
    'key = { limit = 10.0, limit_reset = "monthly", over_limit = "disable" }',
    "key = { limit = 0.0 }",
)
CONSOLE_LIMITS = (
    {"limit": None},
    {"limit": 10, "limit_reset": "monthly"},
    {"limit": 10, "limit_reset": None},
    {"limit": 1, "limit_reset": "monthly", "include_byok_in_limit": True},
    {"limit": 0},
)


class Fleet:
    def __init__(self, stand, seed):
        self.stand, self.random = stand, random.Random(seed)
        self.account, self.vault = stand.sandbox.account, stand.sandbox.vault
        self.bearer = f"Bearer {stand.sandbox.management_key}"
        self.account.completion_cost = 0.0
        self.paths = {f"app-{n:02}": f"apps/app-{n:02}" for n in range(10)}
        tables = GROUP
        for name, path in self.paths.items():
            body = {"name": name, **self.random.choice(CONSOLE_LIMITS)}
            self.vault.write(path, {FIELD: self.account.create_key(self.bearer, body)["key"]})
            tables += f'[[target]]\nname = "{name}"\nsecret = "secret/{path}"\n'
            tables += self.random.choice(CONFIGURED_LIMITS) + "\n"
        customers = [f"shop-{n}" for n in range(4)]
        patch(stand, **dict.fromkeys(customers))
        self.paths |= {f"customers/{name}": f"keys/{name}" for name in customers}
        stand.write([], more=tables)
        assert stand.call("run", "--once").exit_code == 0

    def value(self, name):
        path = self.paths[name]
        latest = self.vault.secrets[path][max(self.vault.secrets[path])]
        return None if latest.deleted(self.stand.times()) else latest.data.get(FIELD)

    def key(self, name):
        value = self.value(name)
        return self.stand.issued()[hashlib.sha256(value.encode()).hexdigest()] if value else None

    def disturb(self, times):
        for name in self.random.choices(list(self.paths), k=times):
            key = self.key(name)
            if key is not None and not key["deleted"]:
                self._disturb(name, key["hash"])

    def _disturb(self, name, key):
        events = [
            "spend",
            "spend",
            "byok",
            "console",
            "disable",
            "delete",
            "expire",
            "secret",
            "hold",
        ]
        events += ["suspended", "ended"] * 2 if "/" in name else ["rotate", "guardrail"]
        match event := self.random.choice(events):
            case "spend":
                self.account.spend(key, self.random.choice((6.0, 25.0)))
            case "guardrail":
                self.account.add_policy("budget", key, limit_usd=7.0, reset_interval="weekly")
                self.account.spend(key, 7.0)
            case "byok":
                self.account.spend(key, 0.0, byok=25.0)
            case "console":
                self.account.update_key(self.bearer, key, self.random.choice(CONSOLE_LIMITS))
            case "disable":
                self.account.set_disabled(key, disabled=True)
            case "delete":
                self.account.set_deleted(key)
            case "expire":
                self.account._key(key).expires_at = self.account.now() - timedelta(hours=1)
            case "secret":
                self.vault.delete(self.paths[name])
            case "hold":
                self.stand.call("hold", name, "--why", "test")
            case "rotate":
                self.stand.call("rotate", name, "--timeout", "1s")
            case _:
                patch(self.stand, **{name.partition("/")[2]: {"state": event}})

    def causes(self, name):
        """Return why the application's request is rejected; nothing if it succeeds."""
        key = self.key(name)
        if key is None:
            return {"no key"}
        try:
            self.account.complete(f"Bearer {self.value(name)}", {})
        except ApiError as error:
            if error.status == 402:
                return {"credits"}
            if error.status == 403:
                # An unlimited key's limit is rotator's way to enforce a guardrail's budget.
                is_guarded = "budget" in str(error) or self.is_lowered_for_budget(name)
                return {"budget" if is_guarded else "limit"}
            flags = {cause for cause in ("disabled", "deleted") if key[cause]}
            return flags | ({"expired"} if key["expires_at"] else set())
        return set()

    def stop_account(self, cause):
        self.account.total_credits = 500.0 if cause == "credits" else 10_000.0
        if cause == "workspace":
            workspace = self.account.default_workspace
            self.account.budgets.append(Budget("workspace", workspace, 777.0, "monthly"))
        self.account.spend(make_key(self.stand, "notebook"), 777.0)

    def list_all_causes(self, account_cause):
        """Return each target's causes. This ends the account's stop, which would hide the others."""
        assert not account_cause or all(map(self.causes, self.paths))
        self.account.total_credits = 10_000.0
        self.account.budgets[:] = [row for row in self.account.budgets if row.scope != "workspace"]
        causes = {name: self.causes(name) for name in self.paths}
        for name in (name for name, own in causes.items() if own & {"limit", "budget"}):
            # An error names only one of several spent budgets.
            budgets = self.account._budgets(self.account._key(self.key(name)["hash"]))
            if len([row for row in budgets if row["remaining_usd"] <= 0]) > 1:
                causes[name] = {"limit", "budget"}
        for name in (name for name, own in causes.items() if own & {"expired", "deleted"}):
            # rotator need not disable such a key to stop the target at its limit.
            if self.vault.read(f"rotator/targets/{name}")["data"].get("paused"):
                causes[name].add("disabled")
        return {name: own | {account_cause} - {None} for name, own in causes.items()}

    def is_lowered_for_budget(self, name):
        extensions = self.vault.read(f"rotator/targets/{name}")["data"].get("extensions", {})
        return self.key(name)["hash"] in extensions.get("console_limit", {}).get("unlimited", ())

    def expected(self):
        """Return, for each rejected target, the reasons of which every view must name one."""
        causes = {name: self.causes(name) for name in self.paths}
        return {
            name: {reason for cause in target_causes for reason in REASONS[cause]}
            for name, target_causes in causes.items()
            if target_causes
        }


def check_commands(fleet):
    """Compare `status` and `check` with the sandbox, and return the reasons that `status` names."""
    stand, expected = fleet.stand, fleet.expected()
    status = stand.call("status", "--all", "--json")
    rows = {row["name"]: row for row in json.loads(status.stdout)["targets"]}
    named = {name: {finding["reason"] for finding in row["findings"]} for name, row in rows.items()}
    check = stand.call("check")
    for name, reasons in expected.items():
        assert named[name] & reasons, (name, reasons, rows[name])
        assert rows[name]["state"] != "ok"
        if undeclared := (named[name] & reasons) - DECLARED.keys():
            assert status.exit_code != 0, (name, undeclared)
            assert re.search(rf"^FAIL .*{name}: ", check.stdout, re.MULTILINE), (name, check.stdout)
        else:
            words = [DECLARED[reason] for reason in named[name] & reasons]
            assert any(word in check.stdout for word in words), (name, check.stdout)
    if counted := re.search(r"(\d+) targets? with a working key", check.stdout):
        assert int(counted[1]) <= len(fleet.paths) - len(expected), check.stdout
    return named


def describe(fleet, daemon, name):
    report = daemon.state.registry.reports()[name]
    return f"{name}: {fleet.causes(name)}\n{fleet.key(name)}\n{report.plan}\n{report.target.key}"


def check_web(fleet, daemon):
    page, metrics = web_views(daemon)
    text = metrics.render().decode()
    samples = [s for family in text_string_to_metric_families(text) for s in family.samples]
    series = [s.labels for s in samples if s.name == "rotator_target_rejected"]
    totals = Counter(
        {s.labels["reason"]: s.value for s in samples if s.name == "rotator_targets_rejected"}
    )
    expected = fleet.expected()
    for name, reasons in expected.items():
        shown = html.unescape(page.render({"q": name}).decode())
        phrases = (
            {"limit_spent": "limit reached", "budget_spent": "is spent, so paid"}.get(reason)
            or Reason(reason).meaning
            for reason in reasons
        )
        assert any(phrase in shown for phrase in phrases), describe(fleet, daemon, name)
        assert any(totals[reason] for reason in reasons), (name, reasons)
        if "/" not in name:
            assert {labels["reason"] for labels in series if labels["target"] == name} & reasons
    assert {labels["target"] for labels in series} == {name for name in expected if "/" not in name}
    assert totals.total() >= len(expected)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60 if FULL else 3))
def test_every_view_names_the_reason_for_a_rejected_request(stand, seed):
    fleet = Fleet(stand, seed)
    fleet.disturb(10)
    check_commands(fleet)
    stand.call("run", "--once")
    fleet.disturb(8)
    check_commands(fleet)
    assert fleet.expected(), "the generated history rejects no request"
    started = stand.times()
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        wait_until_idle(daemon, started)
        check_web(fleet, daemon)
        check_commands(fleet)
        started = stand.times()
        daemon._reconciler.enqueue_due(all_targets=True)
        wait_until_idle(daemon, started)
        check_web(fleet, daemon)


def check_spending_row(row, causes):
    badges = {badge.text for badge in row.all("span", "badge")} - {"far above its average"}
    assert bool(badges) == bool(causes), (row.source, causes)
    assert badges <= {badge for cause in causes for badge in BADGES[cause]}, (row.source, causes)
    assert not (causes and row.all("span", "fine")), row.source
    if badges == {"budget spent"}:
        assert re.search(r"budget of (\$777/month|\$7/week) is spent, .* until \d", row.source)


def show_terminal_labels(monkeypatch):
    for module in ("common.state_styles", "common.status_format"):
        monkeypatch.setattr(f"rotator.cli.{module}.is_terminal", lambda: True)


def check_ok_counts(page, status, causes):
    """Check that no rejected target is green or counted as ok, on the page or in a terminal."""
    rejected = {name for name, own in causes.items() if own}
    green = [row.text for row in page.all("li", "row") if "fine" in row.classes]
    assert not [name for name in rejected if any(name in text for text in green)]
    assert not rejected & set(re.findall(r"(?m)^ok +(\S+)", status)), status
    for text in (" ".join(chip.text for chip in page.all("a", "chip")), status):
        assert sum(map(int, re.findall(r"(\d+) ok\b", text))) <= len(causes) - len(rejected)


def check_customer_row(line, member, causes):
    assert ("nothing" in line) == (member["can_spend"] == 0) == bool(causes), (line, causes)
    if causes == {"workspace"}:
        assert re.search(r"nothing until 1 [A-Z]", line)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30 if FULL else 3))
def test_each_row_shows_a_stop_exactly_if_requests_are_rejected(stand, seed, monkeypatch):
    fleet = Fleet(stand, seed)
    for name in fleet.paths:  # The page has no panel if the only key that has spent is deleted.
        fleet.account.spend(fleet.key(name)["hash"], 0.01)
    fleet.disturb(14)
    account_cause = (None, *ACCOUNT_STOPS)[seed % 3]
    fleet.stop_account(account_cause)
    stand.call("run", "--once")
    started = stand.times()
    with running(stand) as daemon:
        state = daemon.state
        wait_until_resynced(daemon)
        wait_until_idle(daemon, started)
        list_keys_now(daemon)
        eventually(
            lambda: "budgets" in state.monitor_reports and state.credit, "the account is read"
        )
        page, _ = web_views(daemon)
        rows, near = (
            parse_spenders(page.render({"spend": kind}).decode()) for kind in ("all", "near_limit")
        )
        cards = Page(page.render({}).decode())
        allowances = {name: get_customer_status(state, name).to_json() for name in fleet.paths}
    with monkeypatch.context() as terminal:
        show_terminal_labels(terminal)
        status = stand.call("status", "--all").stdout
    table = stand.call("customer", "list").stdout
    members = {row["name"]: row for row in stand.document("customer", "list")["members"]}
    over = stand.call("spend", "--over", "90").output
    causes = fleet.list_all_causes(account_cause)

    reason, words = ACCOUNT_STOPS.get(account_cause, (None, None))
    check_ok_counts(cards, status, causes)
    for name, own in causes.items():
        check_spending_row(rows[name], own)
        assert name in near or "budget spent" not in rows[name].source
        problem = allowances[name]["problem"]
        # A seed can stop enough customers to trip the safeguard, which precedes any other problem.
        is_deferred = bool(problem) and problem["reason"] == "stop_deferred"
        assert is_deferred or bool(problem) == bool(own), (name, own, problem)
        assert "$" not in json.dumps(problem)
        if own == {account_cause} and not is_deferred:
            assert problem["reason"] == reason
        if own == {"workspace"} and "/" not in name:
            assert any(name in card.text and words in card.text for card in cards.all("article"))
        if customer := name.partition("/")[2]:
            line = re.search(rf"^{customer} .*", table, re.MULTILINE)[0]
            check_customer_row(line, members[customer], own)
            assert own != {account_cause} or words in table
    assert not account_cause or words in over
    for name in (name for name, own in causes.items() if "budget" in own):
        assert f"{name} has spent its guardrail's budget of $7/week" in over


@pytest.mark.parametrize("owner", ["workspace", "guardrail", "guardrail of two keys"])
def test_every_view_names_a_spent_budget(stand, owner):
    fleet = Fleet(stand, seed=2)
    name = next(name for name in fleet.paths if fleet.key(name)["limit"] is None)
    first = fleet.key(name)["hash"]
    if owner == "workspace":
        fleet.account._workspaces[fleet.account.default_workspace]["name"] = "<b>`rotator run`"
        fleet.account.budgets.append(Budget("workspace", fleet.account.default_workspace, 7.0))
    else:
        fleet.account.add_policy("budget", first, limit_usd=7.0)
    fleet.account.spend(first, 4.0)
    if owner == "guardrail of two keys":
        assert stand.call("rotate", name).exit_code == 0
    fleet.account.spend(fleet.key(name)["hash"], 3.0)
    assert stand.call("run", "--once").exit_code == 0
    assert fleet.expected()[name] == {"budget_spent"}
    check_commands(fleet)
    started = stand.times()
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        wait_until_idle(daemon, started)
        eventually(lambda: daemon.state.monitor_reports.get("budgets"), "the budgets are checked")
        check_web(fleet, daemon)
        if owner == "workspace":
            banner = "Workspace &lt;b&gt;&#39;rotator run&#39; has reached $7"
            assert banner in web_views(daemon)[0].render({}).decode()


def test_every_view_names_exhausted_credits(stand):
    stand.call("run", "--once")
    stand.sandbox.account.spend(stand.served(), stand.sandbox.account.total_credits)
    with pytest.raises(ApiError, match="Insufficient credits"):
        stand.sandbox.account.complete(f"Bearer {stand.value()}", {})
    for command in ("status", "check"):
        result = stand.call(command)
        assert (result.exit_code, "credits are exhausted" in result.stdout) == (3, True)
    with running(stand) as daemon:
        eventually(lambda: daemon.state.credit, "the daemon has read the credits")
        page, metrics = web_views(daemon)
        assert "credits are exhausted" in page.render({}).decode()
        assert "rotator_account_credit_ended 1.0" in metrics.render().decode()


@pytest.mark.parametrize("command", ["status", "status billing-api", "plan", "run --once --force"])
@pytest.mark.parametrize("label", ["rejected", "ok"])
def test_only_a_terminal_labels_a_target_without_credits(stand, monkeypatch, command, label):
    stand.call("run", "--once")
    if label == "rejected":
        stand.sandbox.account.spend(stand.served(), stand.sandbox.account.total_credits)
    labels = re.compile(r"(?m)^(?:billing-api: )?(ok|rejected)\b")
    assert labels.findall(stand.call(*command.split()).stdout) == ["ok"]
    show_terminal_labels(monkeypatch)
    assert labels.findall(stand.call(*command.split()).stdout) == [label]
    (row,) = json.loads(stand.call(*command.split(), "--json").stdout)["targets"]
    assert (row["state"], "credits_exhausted" in json.dumps(row)) == ("ok", False)
