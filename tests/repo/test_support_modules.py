"""Tests share code through support modules, so that a test module can be moved or deleted alone."""

import ast
import re

import pytest

from tests.support.paths import ROOT

IMPORT = re.compile(r"^[ \t]*((?:from \S+ )?import (?:\([^)]*\)|.*))", re.MULTILINE)
"""An import statement. Parsing every file completely would take seconds."""


def imported_test_modules(source: str) -> list[str]:
    """Return the names in the source's import statements that belong to a test module."""
    names = []
    for statement in IMPORT.findall(source):
        if "test_" in statement:
            node = ast.parse(statement).body[0]
            package = f"{node.module or ''}." if isinstance(node, ast.ImportFrom) else ""
            names += [package + alias.name for alias in node.names]
    return [name for name in names if re.search(r"(^|\.)test_", name)]


def test_no_module_imports_a_test_module() -> None:
    imports = [
        f"{file.relative_to(ROOT)}: {name}"
        for folder in ("tests", "bench")
        for file in sorted((ROOT / folder).rglob("*.py"))
        for name in imported_test_modules(file.read_text(encoding="utf-8"))
    ]
    assert imports == [], "move the shared code to a support module: see tests/README.md"


@pytest.mark.parametrize(
    "source",
    [
        "from tests.unit.test_a import helper",
        "from tests.unit import (\n    builders,\n    test_a,\n)",
        "from .test_a import helper",
        "def helper():\n    import tests.unit.test_a as a",
    ],
)
def test_each_form_of_import_is_detected(source: str) -> None:
    assert len(imported_test_modules(source)) == 1
