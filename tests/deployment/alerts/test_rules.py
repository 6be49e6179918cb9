"""The alert rules, tested with promtool: each alert fires when it should, and not earlier."""

import json
import re
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.paths import ROOT
from tests.support.programs import find_program

RULES = ROOT / "deploy" / "prometheus" / "rules.yaml"

INSTANCE = 'job="rotator",instance="a"'
PER_TARGET = f'target="billing-api",{INSTANCE}'
LABELS = {"job": "rotator", "instance": "a"}
TARGET = {**LABELS, "target": "billing-api"}
PRODUCTION = {"job": "rotator", "namespace": "production"}
PRODUCTION_POD = 'rotator_build_info{job="rotator",namespace="production",instance="old"}'
HEARTBEAT = f"rotator_heartbeat_timestamp_seconds{{{INSTANCE}}}"
UP = {f'rotator_build_info{{version="1",{INSTANCE}}}': "1x6000"}


@dataclass(frozen=True, slots=True)
class Case:
    """Input series, and when an alert must fire for them.

    Attributes:
        alert: the alert's name.
        series: values in promtool's notation, one per minute, by series name with labels.
        fires: the minute at which the alert must be firing.
        silent: a minute at which it must not be firing, or None.
        labels: the alert's labels, without the severity.
        value: the value that the annotations show.
    """

    alert: str
    series: dict[str, str]
    fires: int
    silent: int | None
    labels: dict[str, str] = field(default_factory=lambda: LABELS)
    value: str = "1"


def flat(value: float) -> str:
    return f"{value}x6000"


def attention(reason: str) -> dict[str, str]:
    return {f'rotator_target_attention{{reason="{reason}",{PER_TARGET}}}': "_x100 1x6000"}


def rejected(reason: str) -> dict[str, str]:
    return {f'rotator_target_rejected{{reason="{reason}",{PER_TARGET}}}': "_x100 1x6000"}


HOURS, DAYS = 3600, 86400
CASES = [
    Case("RotatorAbsent", {}, 6, 4, {}),
    Case("RotatorInstallationMissing", {PRODUCTION_POD: "1x10 stale"}, 16, 15, PRODUCTION),
    Case("RotatorInstallationMissing", {PRODUCTION_POD: "1x10 stale"}, 1449, 1451, PRODUCTION),
    Case("RotatorCrashLooping", {f"rotator_start_timestamp_seconds{{{INSTANCE}}}": "1 2 3 4 stale 5"}, 5, 4),
    *(
        Case(
            "RotatorVaultCredentialExpiring",
            {
                f'rotator_problems{{kind="credential_expiring",{INSTANCE}}}': counts,
                f"rotator_management_key_expiry_timestamp_seconds{{{INSTANCE}}}": flat(key_expiry),
            },
            35, 34, {**LABELS, "kind": "credential_expiring"},
        )
        for counts, key_expiry in [("0x19 1x60", 0), ("0x19 1x60", 15 * DAYS), ("1x19 2x60", DAYS)]
    ),
    Case(
        "RotatorNotificationsFailing",
        {f'rotator_problems{{kind="notifications_undelivered",{INSTANCE}}}': "1x60"},
        15, 14, {**LABELS, "kind": "notifications_undelivered"},
    ),
    Case("RotatorDeadLoop", {f"rotator_heartbeat_timestamp_seconds{{{INSTANCE}}}": flat(60)}, 8, 5),
    # The metric is computed from two clocks at each scrape, so it varies after the heartbeat stops.
    Case("RotatorDeadLoop", {HEARTBEAT: "60.000002 59.999997 60.000011 " * 4}, 8, 5),
    Case("RotatorOpenRouterUnreachable", {f"rotator_openrouter_unreachable{{{INSTANCE}}}": "0x9 1x60"}, 25, 24),
    Case("RotatorDeadLoop", {f"rotator_workers_wedged{{{INSTANCE}}}": "0x10 1x6000"}, 14, 12),
    Case(
        "RotatorStoreUnavailable",
        {f'rotator_problems{{kind="store_unavailable",{INSTANCE}}}': "0 1 0x8 1x6000"},
        21, 20, {**LABELS, "kind": "store_unavailable"},
    ),
    Case("RotatorServedKeyRejected", attention("disabled_by_hand"), 105, 104, TARGET),
    Case("RotatorServedKeyRejected", attention("gone"), 105, 104, TARGET),
    Case("RotatorRequestsRejected", rejected("limit_spent"), 105, 104, TARGET),
    Case("RotatorRequestsRejected", rejected("secret_deleted"), 105, 104, TARGET),
    Case("RotatorNotReady", {f"rotator_ready{{{INSTANCE}}}": "0x6000"}, 16, 14),
    Case(
        "RotatorManagementKeyRefused",
        {f"rotator_management_key_refused{{{INSTANCE}}}": "0x10 1x6000"}, 17, 14,
    ),
    Case(
        "RotatorManagementKeyExpiring",
        {f"rotator_management_key_expiry_timestamp_seconds{{{INSTANCE}}}": flat(15 * DAYS)},
        24 * 60 + 1, 24 * 60 - 1,
    ),
    Case(
        "RotatorCreditEnding",
        {f"rotator_account_credit_end_timestamp_seconds{{{INSTANCE}}}": flat(7 * DAYS + HOURS)},
        184, 178,
    ),
    Case("RotatorCreditEnded", {f"rotator_account_credit_ended{{{INSTANCE}}}": "0x10 1x6000"}, 12, 10),
    Case(
        "RotatorBudgetSpent",
        {f'rotator_problems{{kind="budget_spent",{INSTANCE}}}': "0x10 1x6000"},
        12, 10, {**LABELS, "kind": "budget_spent"},
    ),
    Case("RotatorKeyChangesEnding", {f"rotator_account_changes_share{{{INSTANCE}}}": "0x10 0.9x6000"}, 12, 9),
    Case("RotatorAuditFailing", {f"rotator_audit_failing{{{INSTANCE}}}": "0x10 1x6000"}, 17, 14),
    Case("RotatorReloadFailing", {f"rotator_config_reload_failing{{{INSTANCE}}}": "1x6000"}, 16, 14),
    Case(
        "RotatorResyncFailing", {f"rotator_resync_failing{{{INSTANCE}}}": "1x6000"}, 121, 119
    ),
    Case(
        "RotatorOrphanedKeys",
        {f'rotator_account_keys{{kind="orphan",{INSTANCE}}}': "3x6000"},
        181, 179, {**LABELS, "kind": "orphan"}, "3",
    ),
    Case(
        "RotatorTargetsWithoutSeries",
        {f"rotator_targets_without_series{{{INSTANCE}}}": "7x6000"}, 61, 59, LABELS, "7",
    ),
    Case(
        "RotatorCustomersNeedAttention",
        {f'rotator_group_members{{group="customers",state="foreign",{INSTANCE}}}': "2x6000"},
        61, 59, {**LABELS, "group": "customers", "state": "foreign"}, "2",
    ),
    Case(
        "RotatorCustomerListNeedsAttention", {f"rotator_group_attention{{{INSTANCE}}}": "1x6000"}, 16, 14
    ),
    Case(
        "RotatorTargetPastMaxAge",
        {f"rotator_target_max_age_timestamp_seconds{{{PER_TARGET}}}": flat(2 * HOURS)}, 136, 133, TARGET,
    ),
    Case(
        "RotatorTargetOverdue",
        {
            f"rotator_target_next_due_timestamp_seconds{{{PER_TARGET}}}": flat(HOURS),
            f"rotator_target_held{{{PER_TARGET}}}": "0x6000",
        },
        196, 193, TARGET,
    ),
    Case(
        "RotatorServedKeyExpiring",
        {
            f"rotator_target_expiry_timestamp_seconds{{{PER_TARGET}}}": flat(DAYS + HOURS),
            f"rotator_target_next_due_timestamp_seconds{{{PER_TARGET}}}": flat(60),
        },
        77, 74, TARGET,
    ),
    Case(
        "RotatorTargetFailing",
        {f"rotator_target_failing_timestamp_seconds{{{PER_TARGET}}}": flat(60)}, 67, 64, TARGET,
    ),
    Case(
        "RotatorTargetNearLimit",
        {f"rotator_target_limit_share{{{PER_TARGET}}}": "0.5x100 0.95x6000"}, 107, 104, TARGET,
    ),
    Case("RotatorOldKeyBlocked", attention("blocked"), 162, 159, {**TARGET, "reason": "blocked"}),
    Case(
        "RotatorForeignValue", attention("foreign_value"), 117, 114,
        {**TARGET, "reason": "foreign_value"},
    ),
    Case(
        "RotatorWrongAccount", attention("wrong_account"), 107, 104,
        {**TARGET, "reason": "wrong_account"},
    ),
    Case(
        "RotatorTargetNeedsAttention", attention("contested"), 132, 129,
        {**TARGET, "reason": "contested"},
    ),
]  # fmt: skip

QUIET = {
    "0 is none and never": {
        f"rotator_heartbeat_timestamp_seconds{{{INSTANCE}}}": "0x6000",
        f"rotator_management_key_expiry_timestamp_seconds{{{INSTANCE}}}": "0x6000",
        f"rotator_account_credit_end_timestamp_seconds{{{INSTANCE}}}": "0x6000",
        f"rotator_target_limit_share{{{PER_TARGET}}}": "0x6000",
        f"rotator_target_max_age_timestamp_seconds{{{PER_TARGET}}}": "0x6000",
        f"rotator_target_next_due_timestamp_seconds{{{PER_TARGET}}}": "0x6000",
        f"rotator_target_expiry_timestamp_seconds{{{PER_TARGET}}}": "0x6000",
        f"rotator_target_failing_timestamp_seconds{{{PER_TARGET}}}": "0x6000",
    },
    "a held target is not overdue": {
        f"rotator_target_next_due_timestamp_seconds{{{PER_TARGET}}}": flat(HOURS),
        f"rotator_target_held{{{PER_TARGET}}}": "1x6000",
    },
    "a key that is replaced before it ends": {
        f"rotator_target_expiry_timestamp_seconds{{{PER_TARGET}}}": flat(95 * HOURS),
        f"rotator_target_next_due_timestamp_seconds{{{PER_TARGET}}}": flat(90 * HOURS),
    },
    "a heart that beats": {f"rotator_heartbeat_timestamp_seconds{{{INSTANCE}}}": "0+60x6000"},
}


def rules() -> dict[str, dict[str, Any]]:
    document = yaml.safe_load(RULES.read_text(encoding="utf-8"))
    return {rule["alert"]: rule for group in document["groups"] for rule in group["rules"]}


def expected_annotations(rule: dict[str, Any], case: Case) -> dict[str, str]:
    """Return a rule's annotations, with the case's labels and value substituted."""

    def substitute(text: str) -> str:
        text = re.sub(
            r"\{\{ \$labels\.(\w+) \}\}", lambda match: case.labels.get(match[1], ""), text
        )
        return text.replace("{{ $value }}", case.value)

    return {name: substitute(text) for name, text in rule["annotations"].items()}


def run_promtool(
    promtool: str, folder: Path, tests: list[dict[str, Any]], rule_file: Path = RULES
) -> str:
    """Run promtool's unit tests. Return its output, or "" if all of them pass."""
    path = folder / "tests.yaml"
    document = {"rule_files": [str(rule_file)], "evaluation_interval": "1m", "tests": tests}
    path.write_text(yaml.safe_dump(document), encoding="utf-8")
    result = subprocess.run(
        [promtool, "test", "rules", str(path)], capture_output=True, text=True, check=False
    )
    return "" if result.returncode == 0 else result.stdout + result.stderr


def test_of(series: dict[str, str], checks: list[dict[str, Any]]) -> dict[str, Any]:
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    return {"interval": "1m", "input_series": inputs, "alert_rule_test": checks}


test_of.__test__ = False  # type: ignore[attr-defined]


def check(alert: str, minute: int, expected: list[dict[str, Any]]) -> dict[str, Any]:
    return {"eval_time": f"{minute}m", "alertname": alert, "exp_alerts": expected}


def test_the_rules_are_valid() -> None:
    result = subprocess.run(
        [find_program("promtool"), "check", "rules", str(RULES)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert f"{len(rules())} rules found" in result.stdout


def test_every_rule_has_a_case() -> None:
    assert {case.alert for case in CASES} == set(rules())


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.alert)
def test_an_alert_fires_when_it_should_and_not_earlier(case: Case, tmp_path: Path) -> None:
    rule = rules()[case.alert]
    series = case.series if case.alert == "RotatorAbsent" else {**UP, **case.series}
    expected = {
        "exp_labels": {**case.labels, **rule["labels"]},
        "exp_annotations": expected_annotations(rule, case),
    }
    checks = [check(case.alert, case.fires, [expected])]
    if case.silent is not None:
        checks.append(check(case.alert, case.silent, []))
    # promtool would otherwise evaluate every rule for each minute of up to several days.
    rule_file = tmp_path / "rule.yaml"
    rule_file.write_text(yaml.safe_dump({"groups": [{"name": "rotator", "rules": [rule]}]}))
    tests = [test_of(series, checks)]
    assert run_promtool(find_program("promtool"), tmp_path, tests, rule_file) == ""


@pytest.mark.parametrize("name", list(QUIET))
@pytest.mark.full
def test_no_alert_fires_when_nothing_is_wrong(name: str, tmp_path: Path) -> None:
    checks = [check(alert, 5000, []) for alert in rules()]
    assert (
        run_promtool(find_program("promtool"), tmp_path, [test_of({**UP, **QUIET[name]}, checks)])
        == ""
    )


def test_a_daemon_whose_clock_is_behind_is_not_stuck_until_its_heartbeat_stops(tmp_path):
    ten_minutes_behind = {HEARTBEAT: "_x20 600+60x20 1800x20"}
    rule = rules()["RotatorDeadLoop"]
    case = Case("RotatorDeadLoop", {}, 44, None)
    stuck = {
        "exp_labels": {**LABELS, **rule["labels"]},
        "exp_annotations": expected_annotations(rule, case),
    }
    checks = [check(case.alert, minute, []) for minute in range(41)]
    tests = [test_of(ten_minutes_behind, [*checks, check(case.alert, case.fires, [stuck])])]
    assert run_promtool(find_program("promtool"), tmp_path, tests) == ""


def test_no_installation_is_missing_if_its_pod_was_replaced_or_all_are_absent(tmp_path):
    gone = {PRODUCTION_POD: "1x10 stale"}
    replaced = {**UP, **gone, PRODUCTION_POD.replace("old", "new"): "_x13 1x60"}
    checks = [check("RotatorInstallationMissing", minute, []) for minute in range(30)]
    tests = [test_of(gone, checks), test_of(replaced, checks)]
    assert run_promtool(find_program("promtool"), tmp_path, tests) == ""


def test_a_rejection_that_is_intended_or_has_its_own_alert_fires_no_second_alert(tmp_path):
    reasons = ("suspended", "ended", "disabled_by_hand", "disabled", "gone")
    checks = [check("RotatorRequestsRejected", 110, [])]
    tests = [test_of(rejected(reason), checks) for reason in reasons]
    free_models_only = {f"rotator_target_limit_share{{{PER_TARGET}}}": "0x6000"}
    tests.append(test_of(rejected("limit_spent") | free_models_only, checks))
    assert run_promtool(find_program("promtool"), tmp_path, tests) == ""


def test_promtool_reports_a_wrong_expectation(tmp_path: Path) -> None:
    wrong = [check("RotatorAbsent", 100, [{"exp_labels": {"severity": "critical"}}])]
    assert "FAILED" in run_promtool(find_program("promtool"), tmp_path, [test_of(UP, wrong)])


def test_the_first_tile_says_whether_each_job_has_a_daemon_that_can_work(tmp_path: Path) -> None:
    board = json.loads((ROOT / "deploy/grafana/rotator.json").read_text(encoding="utf-8"))
    query = board["panels"][0]["targets"][0]["expr"].replace("$job", "rotator|other")
    ready = {f"rotator_ready{{{INSTANCE}}}": "1x10"}
    sealed = {**ready, f'rotator_problems{{kind="store_unavailable",{INSTANCE}}}': "1x10"}
    cases = [
        (ready, 1),
        ({}, 0),
        (sealed, 0),
        ({**sealed, 'rotator_ready{job="rotator",instance="b"}': "1x10"}, 1),
        ({**ready, 'up{job="other",instance="b"}': "0x10"}, 0),
        ({**ready, f"rotator_management_key_refused{{{INSTANCE}}}": "1x10"}, 0),
        ({**ready, f"rotator_openrouter_unreachable{{{INSTANCE}}}": "1x10"}, 0),
        ({**ready, f"rotator_heartbeat_timestamp_seconds{{{INSTANCE}}}": "60x10"}, 0),
    ]
    tests = []
    for series, value in cases:
        expected = {
            "expr": query,
            "eval_time": "9m",
            "exp_samples": [{"labels": "{}", "value": value}],
        }
        tests.append({**test_of(series, []), "promql_expr_test": [expected]})
    assert run_promtool(find_program("promtool"), tmp_path, tests) == ""
