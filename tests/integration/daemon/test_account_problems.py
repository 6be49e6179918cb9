"""Every kind of account problem, found by the daemon and by a single run, and the views that show it."""

import hashlib
import html
import re
from contextlib import closing
from datetime import timedelta

import pytest

from rotator.adapters.notify import Notifier
from rotator.core.monitoring.account_problems import ProblemKind
from rotator.daemon import notifications
from rotator.daemon.notifications import NotificationLoop
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter import Budget
from rotator.sandbox.server import Sandbox
from tests.support.daemon.harness import count_problems, running, wait_until_resynced, web_views
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.unmanaged import make_key, monitor_unmanaged_keys
from tests.support.stand import Stand, eventually

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")

DAY = timedelta(days=1)
NOTIFY = '[notify]\nto = [{ env = "DESTINATION" }]\n'


@pytest.fixture
def sent(stand, receiver, monkeypatch):
    """Configure one target and monitoring, run once, and collect the notifications."""
    messages = []
    monkeypatch.setattr(Notifier, "send", lambda _, __, text, **___: messages.append(text))
    set_up_monitoring(stand, receiver)
    return messages


ROTATED_PLAN = 'plan.pro = { limit = 5, policy = "standard" }'


def set_up_monitoring(stand, receiver):
    stand.environment["DESTINATION"] = receiver.url  # `check` connects to the destination
    stand.write(policy='every = "365d"', more=NOTIFY)
    monitor_unmanaged_keys(stand)
    stand.put(stand.make_key("adopted"))
    assert stand.call("run", "--once").exit_code == 0


def configure(stand, text):
    stand.path.write_text(f"{stand.path.read_text()}{text}\n")


def spend(stand, amount, name="notebook", limit=None):
    key = make_key(stand, name, limit=limit, limit_reset="monthly")
    stand.sandbox.account.spend(key, amount)
    return key


def reject_management_key(stand):
    key = hashlib.sha256(stand.sandbox.management_key.encode()).hexdigest()
    stand.sandbox.account.set_disabled(key, disabled=True)


def leave_credits(amount):
    def spend_on_a_deleted_key(stand):
        stand.sandbox.account.total_credits = 100 + amount
        stand.sandbox.account.set_deleted(spend(stand, 100))
        stand.times.shift += DAY

    return spend_on_a_deleted_key


def warn_below_100(stand, balance=25):
    setting = "[openrouter]\nwarn_credits_below = 100\n"
    stand.path.write_text(stand.path.read_text().replace("[openrouter]\n", setting))
    stand.sandbox.account.total_credits = balance


def spend_budget(stand):
    account = stand.sandbox.account
    account.budgets.append(Budget("workspace", account.default_workspace, 5))
    spend(stand, 5)


def spend_exempt_budget(stand):
    stand.write(policy='every = "365d"')
    configure(stand, f"key = {{ notify_at = [] }}\n{NOTIFY}")
    spend_budget(stand)


def spend_unmanaged_budget(stand):
    lab = stand.sandbox.account.add_workspace("Lab", "lab")
    stand.sandbox.account.budgets.append(Budget("workspace", lab, 5))
    stand.sandbox.account.spend(make_key(stand, "notebook", workspace_id=lab), 5)
    configure(stand, "[unmanaged_keys]\nlimit = 500")  # so that `status` lists every workspace


def let_management_key_expire(stand):
    stand.sandbox.account.add_management_key(
        stand.sandbox.management_key, expires_at=stand.times() + 4 * DAY
    )
    stand.call("run", "--once")
    stand.times.shift += 3.5 * DAY


def fail_the_rule(stand):
    configure(stand, "[unmanaged_keys]\nlimit = 5")
    spend(stand, 1)
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, method="PATCH", status=400, count=None))


def reach_limit_under_rule(stand):
    configure(stand, '[unmanaged_keys]\nover_limit = "disable"')
    spend(stand, 10, limit=10)


def exceed_unenforced_limit(stand):
    stand.write(("billing-api", "shop"), 'every = "365d"', more=NOTIFY)
    configure(stand, "key = { limit = 5 }")
    stand.put(value := stand.make_key("shop"), "shop")
    stand.sandbox.account.spend(hashlib.sha256(value.encode()).hexdigest(), 8)


def set_default_limit(stand):
    configure(stand, "[unmanaged_keys]\nlimit = 5")
    spend(stand, 1)


def fail_a_threshold_hook(stand):
    limit = 'key = { limit = 10, limit_reset = "monthly", notify_at = [] }'
    configure(stand, f'{limit}\n[[hook]]\non = "threshold"\nat = [10]\ncall = ["false"]')
    stand.call("rotate", "billing-api")
    stand.sandbox.account.spend(stand.served(), 2)
    for _ in range(2):
        stand.times.shift += timedelta(minutes=20)
        stand.call("run", "--once")


EVERYWHERE = "notification page systemd status check"
ROWS = {
    ProblemKind.MANAGEMENT_KEY_REJECTED: (
        reject_management_key,
        "OpenRouter rejects the management key|FAIL  management key",
        EVERYWHERE,
    ),
    ProblemKind.CREDITS_EXHAUSTED: (leave_credits(0), "credits are exhausted", f"{EVERYWHERE} run"),
    ProblemKind.BUDGET_SPENT: (
        spend_budget,
        "A budget is spent|(?<!Outage: )a budget is spent",
        "notification page systemd status",
    ),
    ProblemKind.CREDITS_LOW: (leave_credits(120), "will run out within a week", EVERYWHERE),
    ProblemKind.CREDITS_BELOW_THRESHOLD: (warn_below_100, "balance is low", EVERYWHERE),
    ProblemKind.CREDENTIAL_EXPIRING: (
        let_management_key_expire,
        "credentials will expire|management key: accepted, expires in",
        "notification page systemd check",
    ),
    ProblemKind.RULE_FAILED: (
        fail_the_rule,
        "not fully applied",
        "notification page systemd status run",
    ),
    ProblemKind.THRESHOLD_HOOK_FAILING: (
        fail_a_threshold_hook,
        "hreshold events are not delivered",
        EVERYWHERE,
    ),
    ProblemKind.EXEMPT_BUDGET_SPENT: (
        spend_exempt_budget,
        "of exempt targets is spent",
        "notification page systemd status",
    ),
    ProblemKind.UNMANAGED_BUDGET_SPENT: (
        spend_unmanaged_budget,
        "of unmanaged keys is spent",
        "notification page status",
    ),
    ProblemKind.KEY_DISABLED: (
        reach_limit_under_rule,
        "notebook. is disabled until",
        "notification page status",
    ),
    ProblemKind.KEY_AT_LIMIT: (
        lambda stand: spend(stand, 10, limit=10),
        "notebook. has reached its limit",
        "notification page status",
    ),
    ProblemKind.UNUSUAL_SPENDING: (
        lambda stand: spend(stand, 60),
        r"notebook. has spent \$60 today",
        "notification page status check",
    ),
    ProblemKind.LIMIT_NOT_ENFORCED: (
        exceed_unenforced_limit,
        r"shop has spent \$8 of \$5",
        "notification",
    ),
    ProblemKind.KEY_NEARLY_SPENT: (
        lambda stand: spend(stand, 9.15, limit=10),
        r"notebook. has spent .* could cost more than the rest",
        "notification page status",
    ),
    ProblemKind.KEY_THRESHOLD: (
        lambda stand: spend(stand, 5, limit=10),
        "notebook. has spent 50%",
        "notification",
    ),
    ProblemKind.POLICY_MISSING: (
        lambda stand: configure(stand, GROUP.replace('policy = "standard"', ROTATED_PLAN)),
        'customers has no rotation schedule.*policy = "standard".*policy = "on-request".*: pro',
        "notification status check",
    ),
    ProblemKind.RULE_CHANGES: (set_default_limit, "got the default limit", "notification"),
}
"""For each kind: what causes it, how to recognize it, and the views that must show it."""


def test_every_kind_has_a_row():
    assert ROWS.keys() == set(ProblemKind)


def view_single_run(stand, kind):
    return {"run": stand.call("run", "--once", "--json").stdout}


def view_daemon(stand, kind):
    with running(stand) as daemon:
        state = daemon.state
        eventually(lambda: kind in {found.kind for found in state.report_account().problems}, kind)
        if kind is not ProblemKind.MANAGEMENT_KEY_REJECTED:
            wait_until_resynced(daemon)
            eventually(lambda: state.account_spending, "the page has the account's spending")
        NotificationLoop(state, Notifier(list), timedelta(hours=1), lambda: state.context).send()
        daemon._liveness._write_record(state.context)
        assert count_problems(web_views(daemon)[1])[kind.name] == 1
        page = html.unescape(web_views(daemon)[0].render({}).decode())
        return {"page": page, "systemd": state.summary()}


@pytest.mark.parametrize("process", [view_single_run, view_daemon], ids=["single run", "daemon"])
@pytest.mark.parametrize("kind", ProblemKind, ids=lambda kind: kind.name.lower())
def test_each_kind_of_problem_is_shown_in_its_views(stand, sent, kind, process):
    cause, pattern, expected = ROWS[kind]
    cause(stand)
    configure(stand, "[http]")
    views = process(stand, kind)
    views |= {command: stand.call(command).stdout for command in ("status", "check")}
    views["notification"] = "\n".join(sent)
    shown = {view for view, text in views.items() if re.search(pattern, text)}
    assert shown == views.keys() & expected.split(), str(views)


def test_status_needs_attention_until_the_rule_is_applied(stand, sent):
    fail_the_rule(stand)
    stand.call("run", "--once")
    (problem,) = stand.document("status", code=3)["account_problems"]
    assert (problem["kind"], "notebook" in problem["detail"]) == ("rule_failed", True)
    assert [stand.call(*words).exit_code for words in (["plan"], ["status", "billing-api"])] == [
        0,
        0,
    ]
    stand.sandbox.faults.clear()
    stand.call("run", "--once")
    assert stand.document("status")["account_problems"] == []


def test_almost_exhausted_credits_change_only_the_exit_code_of_status(stand, sent):
    leave_credits(0.5)(stand)
    commands = (["run", "--once"], ["status"], ["plan"], ["check"])
    assert [stand.call(*words).exit_code for words in commands] == [0, 3, 0, 0]


def test_each_fall_of_a_quiet_accounts_balance_is_notified_once(stand, sent):
    warn_below_100(stand)
    for balance in (100, 25, 20, 500, 40):
        stand.sandbox.account.total_credits = balance
        stand.times.shift += timedelta(hours=1)
        assert stand.call("run", "--once").exit_code == 0
    balances = re.findall(r"the account has \$(\d+), which is less than \$100", "\n".join(sent))
    assert balances == ["25", "40"]


def test_the_metrics_have_the_balance_only_if_it_is_known(stand):
    stand.sandbox.account.total_credits = 25.5
    with running(stand) as daemon:
        eventually(lambda: daemon.state.credit, "the daemon has read the balance")
        metrics = web_views(daemon)[1]
        assert b"\nrotator_account_credit_dollars 25.5\n" in metrics.render()
        daemon.state.credit = None
        assert b"\nrotator_account_credit_dollars " not in metrics.render()


def test_a_mutant_daemon_that_sends_no_alert_about_the_rule_is_caught(
    stand, sent, receiver, monkeypatch, tmp_path_factory
):
    # The unmutated daemon has its own installation, so that the mutant cannot take the alert for
    # one that has already been sent.
    with (
        Sandbox(now=stand.times, seed=7) as sandbox,
        closing(Stand(tmp_path_factory.mktemp("control"), sandbox, stand.times)) as control,
    ):
        set_up_monitoring(control, receiver)
        test_each_kind_of_problem_is_shown_in_its_views(
            control, sent, ProblemKind.KEY_DISABLED, view_daemon
        )
    sent.clear()
    collect = notifications.collect_alerts

    def collect_without_the_rule(*arguments, **options):
        alerts = collect(*arguments, **options)
        return {subject: alerts[subject] for subject in alerts if " disabled " not in subject}

    monkeypatch.setattr(notifications, "collect_alerts", collect_without_the_rule)
    with pytest.raises(AssertionError, match="'notification': ''"):
        test_each_kind_of_problem_is_shown_in_its_views(
            stand, sent, ProblemKind.KEY_DISABLED, view_daemon
        )


@pytest.mark.table
@pytest.mark.parametrize(
    "kind",
    [ProblemKind.CREDITS_LOW, ProblemKind.CREDITS_BELOW_THRESHOLD, ProblemKind.UNUSUAL_SPENDING],
)
def test_a_warning_is_a_note_that_changes_no_exit_code_and_stores_nothing(stand, sent, kind):
    cause, pattern, _ = ROWS[kind]
    cause(stand)
    stand.call("run", "--once")
    stored = stand.state()
    checks = stand.document("check", "--strict")["checks"]
    (note,) = (check for check in checks if re.search(pattern, check["detail"]))
    assert (note["ok"], note["warning"], bool(note["hint"])) == (True, False, True)
    assert re.search(f"^note .*{pattern}", stand.call("check").stdout, re.MULTILINE)
    (problem,) = stand.document("status")["account_problems"]
    assert problem["kind"] == kind.name.lower()
    assert stand.state() == stored


@pytest.mark.parametrize("owner", ["target", "unmanaged"])
def test_a_key_that_stalls_below_its_limit_is_named_but_not_counted_as_stopped(stand, sent, owner):
    if owner == "target":
        configure(stand, 'key = { limit = 15, limit_reset = "monthly", over_limit = "disable" }')
        stand.call("rotate", "billing-api")
        key = stand.served()
    else:
        key = make_key(stand, "coding tool", limit=15)
    configure(stand, '[unmanaged_keys]\nover_limit = "disable"')
    effect = "rejects a request that could cost more than the rest of the limit"
    for amount, is_nearly_spent in ((13.6, False), (0.55, True)):
        stand.sandbox.account.spend(key, amount)
        assert stand.call("run", "--once").exit_code == 0
        assert (effect in stand.call("status").stdout) == is_nearly_spent
    (notification,) = sent
    assert "90%" in notification
    assert effect in notification
    status = stand.document("status")
    assert (status["targets"][0]["state"], status["stopped_keys"]) == ("ok", [])
    assert not stand.issued()[key]["disabled"]


@pytest.mark.slow
def test_a_disabled_key_outranks_the_thresholds_of_keys_and_targets(stand, sent):
    names = [f"app-{number}" for number in range(21)]
    stand.write(names, more=NOTIFY)
    text = re.sub(r"(?m)^secret = .*$", r"\g<0>\nkey = { limit = 10 }", stand.path.read_text())
    stand.path.write_text(f'{text}[unmanaged_keys]\nover_limit = "disable"\n')
    stand.call("run", "--once")
    for number, name in enumerate(names):
        stand.sandbox.account.spend(stand.served(name), 5 + number / 100)
    for number in range(5):
        spend(stand, 17, f"trial {number}", limit=18.5)
    spend(stand, 3, "storefront", limit=3)
    stand.call("run", "--once")
    first, *_, more, more_keys = sent[0].splitlines()
    assert '"storefront" is disabled' in first
    assert (more[:14], more_keys[:14]) == ("... and 6 more", "... and 1 more")


def test_a_rule_implies_the_alerts_about_limits_but_not_about_unusual_spending(stand, sent):
    stand.write(more=f"{NOTIFY}[unmanaged_keys]\nlimit = 100\n")
    spend(stand, 95, limit=100)
    stand.call("run", "--once")
    (line,) = sent[0].splitlines()
    assert '"notebook" has spent 90%' in line
    assert stand.document("spend")["unmanaged_keys"] is None


def test_a_key_that_gets_the_default_limit_is_not_said_to_have_none(stand, sent):
    configure(stand, "[unmanaged_keys]\nlimit = 500")
    spend(stand, 60)
    stand.call("run", "--once")
    assert [phrase in sent[0] for phrase in ("$60 today", "default limit", "no limit")] == [
        True,
        True,
        False,
    ]
