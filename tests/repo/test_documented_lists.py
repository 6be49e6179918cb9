"""Each list in the documentation, such as of settings, signals or states, matches the code."""

import ast
import inspect
import re
import shutil
from http import HTTPMethod
from pathlib import Path

import pytest

from docs.tables import DOCS, find_outdated_files, load_alert_rules, parse_field_entries
from rotator.adapters.audit.verify import AuditFindingKind
from rotator.adapters.hooks import configured
from rotator.adapters.hooks.command import INHERITED_ENV_VARS
from rotator.config.load import TABLE_MODELS
from rotator.config.schema import OpenRouterConfig, SecretSource
from rotator.core.rules.drain import RetirementStage
from rotator.daemon.reload import _NON_RELOADABLE_TABLES
from rotator.daemon.supervisor import RELOAD_SIGNAL, ROTATE_SIGNAL, STOP_SIGNALS
from rotator.engine.actions.hooks import run_hook
from rotator.engine.rate_limiter import _SIGN_UP_QUOTA_FRACTION
from tests.support.docs.markdown import SPAN, first_column, part
from tests.support.modules import product_files
from tests.support.paths import ROOT
from tests.support.releases import interface


def literals(module: Path) -> set[str]:
    """Return a module's upper-case string literals, except for placeholders in help texts."""
    tree = ast.parse(re.sub(r'metavar="\w+"', "metavar=None", module.read_text(encoding="utf-8")))
    texts = {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)}
    return {text for text in texts if isinstance(text, str) and re.fullmatch("[A-Z][A-Z_]+", text)}


def test_the_generated_tables_are_up_to_date_and_a_manual_edit_is_detected(tmp_path: Path) -> None:
    page = Path(shutil.copytree(DOCS, tmp_path / "docs")) / "reasons.md"
    text = page.read_text(encoding="utf-8")
    assert find_outdated_files(page.parent) == {}
    page.write_text(text.replace("damaged", "lost", 1), encoding="utf-8")
    assert find_outdated_files(page.parent) == {page: text}


@pytest.mark.parametrize("malformed", ["\n        b: two", "    b: two", "        `b`: two"])
def test_a_malformed_field_description_raises_instead_of_dropping_a_row(malformed: str) -> None:
    with pytest.raises(AssertionError, match="name: text"):
        list(parse_field_entries(f"        a: one\n{malformed}"))


def test_fields_that_no_page_documents_are_detected(tmp_path: Path) -> None:
    page = Path(shutil.copytree(DOCS, tmp_path / "docs")) / "json.md"
    page.write_bytes(page.read_bytes().replace(b"<!-- table: fields of spend -->", b""))
    with pytest.raises(AssertionError, match="spend"):
        find_outdated_files(page.parent)


def test_every_environment_variable_is_listed() -> None:
    documented = first_column(part("docs/configuration.md", "## Environment variables\n", "\n## "))
    documented |= first_column(part("contributing/architecture.md", "| variable | purpose |"))
    # These modules name the variables of the programs that rotator starts, and not its own.
    others = {"hooks", "scheduler", "hook_analysis"}
    modules = (path for path in product_files() if not others & {*path.parts})
    reading = [path for path in modules if "environ" in path.read_text(encoding="utf-8")]
    placeholders = {"MANAGEMENT_KEY", "URL"}
    used = set().union(*map(literals, reading)) - placeholders - set(HTTPMethod)
    assert documented == used | {"SSL_CERT_DIR", "SSL_CERT_FILE"}  # OpenSSL reads these by itself


def test_the_variables_of_a_hook_are_listed() -> None:
    documented = first_column(
        part("docs/configuration.md", "gets these environment variables:\n\n")
    )
    facts = re.findall(r'^ {8}"(\w+)":', inspect.getsource(run_hook), re.MULTILINE)
    facts += re.findall(
        r'\*\*facts, "(\w+)":', inspect.getsource(configured)
    )  # added by the adapter
    assert documented == {f"ROTATOR_{name.upper()}" for name in facts} | set(INHERITED_ENV_VARS)


def test_every_reference_to_a_secret_is_listed() -> None:
    documented = first_column(part("docs/configuration.md", "one of these references:\n\n"))
    assert {setting.split()[1] for setting in documented} == set(SecretSource.model_fields)


@pytest.mark.parametrize(
    "option",
    sorted(
        {
            setting
            for setting in interface.configuration()
            if " = " in setting and "group." not in setting
        }
    ),
)
def test_every_value_that_a_setting_accepts_is_documented(option: str) -> None:
    """A group's settings are left out, because they accept the same values as a target's."""
    setting, _, word = option.partition(" = ")
    page = (ROOT / "docs/configuration.md").read_text(encoding="utf-8")
    (row,) = re.findall(rf"^\| `{re.escape(setting)}` \| .+$", page, re.MULTILINE)
    assert f'"{word}"' in row


def test_every_table_that_a_reload_can_change_is_listed() -> None:
    documented = SPAN.findall(part("docs/changes.md", "\nA reload can change ", " Other settings"))
    changing = {*TABLE_MODELS} - {*_NON_RELOADABLE_TABLES, "notify"}
    assert {re.findall(r"\w+", setting)[0] for setting in documented} == changing | {"workers"}


def test_every_signal_is_listed() -> None:
    table = part("docs/operations.md", "## Signals\n\n")
    signals = {*STOP_SIGNALS, RELOAD_SIGNAL, ROTATE_SIGNAL}
    assert set(re.findall(r"SIG\w+", table)) == {signum.name for signum in signals}


def test_every_stage_of_an_old_key_is_listed() -> None:
    documented = first_column(part("docs/reasons.md", "An old key is in one of these stages:\n\n"))
    assert sorted(documented) == sorted(RetirementStage)


def test_every_finding_of_audit_verify_is_listed() -> None:
    assert first_column(part("docs/reasons.md", "| finding |")) == set(AuditFindingKind)


@pytest.mark.parametrize(
    ("page", "folder"),
    [
        ("contributing/architecture.md", "rotator"),
        ("deploy/README.md", "deploy"),
        ("tests/README.md", "tests"),
    ],
)
def test_every_folder_is_listed(page: str, folder: str) -> None:
    text = (ROOT / page).read_text(encoding="utf-8")
    there = {path.parent.name for path in (ROOT / folder).glob("*/*") if path.is_file()}
    listed = {name for name in there if f"{name}/" in text}
    assert there - listed <= {"__pycache__"}


def test_the_daily_quota_of_first_keys_matches_the_limits_page() -> None:
    allowed = OpenRouterConfig.model_fields["writes_per_day"].default * _SIGN_UP_QUOTA_FRACTION
    assert f"{allowed:,.0f} customers have their first key" in part(
        "docs/limits.md", "## Write rate and memory\n", "\n## "
    )


def test_the_runbook_lists_exactly_the_critical_alerts() -> None:
    severities = {rule["alert"]: rule["labels"]["severity"] for rule in load_alert_rules()}
    critical = {alert for alert, severity in severities.items() if severity == "critical"}
    assert first_column(part("docs/runbook.md", "`severity: critical`:\n\n")) == critical
    assert severities["RotatorCustomersNeedAttention"] == "warning"


def test_every_http_route_is_listed() -> None:
    documented = SPAN.findall(
        part("docs/configuration.md", "With this table, `rotator run` serves ", ".")
    )
    source = "".join(path.read_text() for path in (ROOT / "rotator/web").glob("*.py"))
    assert set(documented) == set(re.findall(r'"(/[a-z]+)"', source))
