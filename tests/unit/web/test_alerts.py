"""The alert rules, the runbook and the dashboard match the exported metrics."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from docs.tables import load_alert_rules
from rotator.config.schema import MAX_HEARTBEAT_INTERVAL
from rotator.core.monitoring.account_problems import ProblemKind
from rotator.core.monitoring.own_problems import OwnProblemKind
from rotator.web.metrics import METRIC_DEFINITIONS
from tests.support.paths import ROOT

RUNBOOK = (ROOT / "docs" / "runbook.md").read_text(encoding="utf-8")
DASHBOARDS = sorted((ROOT / "deploy" / "grafana").glob("*.json"))
METRIC = re.compile(r"\b(?:rotator|process)_\w+")
THERE = {metric.name for metric in METRIC_DEFINITIONS} | {
    "process_resident_memory_bytes",
    "process_cpu_seconds_total",
}

OWN_METRICS = {
    OwnProblemKind.OPENROUTER_UNREACHABLE: "rotator_openrouter_unreachable",
    OwnProblemKind.AUDIT_UNWRITABLE: "rotator_audit_failing",
    OwnProblemKind.CONFIG_NOT_IN_FORCE: "rotator_config_reload_failing",
    ProblemKind.MANAGEMENT_KEY_REJECTED: "rotator_management_key_refused",
    ProblemKind.CREDITS_EXHAUSTED: "rotator_account_credit_ended",
    ProblemKind.CREDITS_LOW: "rotator_account_credit_end_timestamp_seconds",
}
"""The kinds of problems whose rule reads another metric than `rotator_problems`."""

EXEMPTIONS = {
    ProblemKind.CREDITS_BELOW_THRESHOLD: "It is an early reminder, and the forecast has a rule.",
    ProblemKind.RULE_FAILED: "It affects no target, and the next pass retries it.",
    ProblemKind.THRESHOLD_HOOK_FAILING: "It rejects no request, and the events are retried.",
    ProblemKind.POLICY_MISSING: "It asks for a choice, and every key keeps working.",
    ProblemKind.KEY_DISABLED: "The rule for unmanaged keys has done what it was configured to do.",
    ProblemKind.KEY_AT_LIMIT: "An unmanaged key may stay at its limit on purpose.",
    ProblemKind.KEY_NEARLY_SPENT: "An unmanaged key may stay near its limit on purpose.",
    ProblemKind.KEY_THRESHOLD: "Ordinary spending crosses the thresholds in every period.",
    ProblemKind.UNUSUAL_SPENDING: "The spending may be legitimate, and no fix then ends the alert.",
    ProblemKind.LIMIT_NOT_ENFORCED: "The key is exempt on purpose, and its rotation ends that.",
    ProblemKind.RULE_CHANGES: "It reports completed work.",
    ProblemKind.EXEMPT_BUDGET_SPENT: "`notify_at` says that its targets may reach their limits.",
    ProblemKind.UNMANAGED_BUDGET_SPENT: "It stops no target, and may cap an experiment on purpose.",
}
"""The kinds of problems that are only notified, and why they have no rule."""


def entries() -> dict[str, str]:
    """The runbook's entries by heading."""
    parts = re.split(r"^### (.+)$", RUNBOOK, flags=re.MULTILINE)[1:]
    return dict(zip(parts[::2], parts[1::2], strict=True))


def test_every_alert_has_an_entry_in_the_runbook_and_every_entry_an_alert() -> None:
    assert [rule["alert"] for rule in load_alert_rules()] == list(entries())


@pytest.mark.parametrize("kind", [*OwnProblemKind, *ProblemKind])
def test_every_kind_of_problem_has_either_a_rule_or_an_exemption(kind):
    series = OWN_METRICS.get(kind, f'rotator_problems{{kind="{kind.name.lower()}"}}')
    has_rule = any(series in rule["expr"] for rule in load_alert_rules())
    assert has_rule != (kind in EXEMPTIONS)


def test_every_entry_gives_the_impact_and_the_fix() -> None:
    for heading, entry in entries().items():
        parts = re.findall(r"^\*\*(\w+):\*\* \S", entry, re.MULTILINE)
        assert parts == ["Impact", "Fix"], heading


@pytest.mark.parametrize("rule", load_alert_rules(), ids=lambda rule: rule["alert"])
def test_an_alert_uses_existing_metrics_and_links_to_its_runbook_entry(
    rule: dict[str, Any],
) -> None:
    used = set(METRIC.findall(rule["expr"]))
    assert used
    assert used <= THERE
    assert set(rule["annotations"]) == {"summary", "description", "runbook_url"}
    assert rule["annotations"]["runbook_url"] == f"docs/runbook.md#{rule['alert'].lower()}"
    assert rule["labels"]["severity"] in {"critical", "warning", "info"}
    labels = {label for metric in METRIC_DEFINITIONS for label in metric.labels} | {
        "job",
        "instance",
    }
    assert set(re.findall(r"\$labels\.(\w+)", str(rule["annotations"]))) <= labels


def test_the_alert_on_a_dead_loop_waits_for_three_of_the_longest_heartbeats() -> None:
    (rule,) = [rule for rule in load_alert_rules() if rule["alert"] == "RotatorDeadLoop"]
    assert f"timestamp_seconds > {3 * MAX_HEARTBEAT_INTERVAL.total_seconds():.0f})" in rule["expr"]


def test_there_is_a_dashboard() -> None:
    assert [path.name for path in DASHBOARDS] == ["rotator.json"]


@pytest.mark.parametrize("path", DASHBOARDS, ids=lambda path: path.name)
def test_a_dashboard_uses_only_existing_metrics(path: Path) -> None:
    board = json.loads(path.read_text(encoding="utf-8"))
    expressions = [
        target["expr"] for panel in board["panels"] for target in panel.get("targets", [])
    ]
    assert len(expressions) >= 10
    for expression in expressions:
        used = set(METRIC.findall(expression))
        assert used, expression
        assert used <= THERE, expression
    identifiers = [panel["id"] for panel in board["panels"]]
    assert len(set(identifiers)) == len(identifiers)
    for panel in board["panels"]:
        assert panel["title"]
        place = panel["gridPos"]
        assert place["x"] + place["w"] <= 24


@pytest.mark.parametrize("path", DASHBOARDS, ids=lambda path: path.name)
def test_a_panel_that_is_empty_while_all_is_well_says_so(path: Path) -> None:
    """Grafana's own "No data" looks as if something were broken."""
    board = json.loads(path.read_text(encoding="utf-8"))
    empty = [
        panel
        for panel in board["panels"]
        if all(re.search(r" (?:>|==) \d", target["expr"]) for target in panel["targets"])
    ]
    assert len(empty) >= 6
    assert [
        panel["title"] for panel in empty if not panel["fieldConfig"]["defaults"].get("noValue")
    ] == []


def test_tiles_show_the_present_and_are_not_green_without_data() -> None:
    panels = json.loads(DASHBOARDS[0].read_text(encoding="utf-8"))["panels"]
    tiles = [panel for panel in panels if panel["type"] == "stat"]
    assert all(target["instant"] for tile in tiles for target in tile["targets"])
    # Without data, Grafana uses the color of the first threshold.
    assert {
        tile["title"]: tile["fieldConfig"]["defaults"]["thresholds"]["steps"][0]["color"]
        for tile in tiles
        if tile["options"]["colorMode"] != "none"
    } == {
        "Can work": "red",
        "Last heartbeat": "red",
        "Targets needing attention": "transparent",
        "Last resync": "transparent",
    }
