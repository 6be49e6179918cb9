"""The names in `__all__` of 0.3.0 and 0.4.1 can still be imported from the same module."""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType

import pytest

from rotator.compat import ALIASES, MEMBER_ALIASES
from tests.support.stand import Stand


def exported_names(root: Path) -> Iterator[tuple[str, str]]:
    """Yield the module and the name of each export in the source tree of a release."""
    for file in (root / "rotator").rglob("*.py"):
        module = ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
        source = file.read_text(encoding="utf-8")
        for statement in ast.parse(source).body if "__all__" in source else ():
            if ast.unparse(statement).startswith("__all__ = ['"):
                yield from ((module, name) for name in ast.literal_eval(statement.value))


@pytest.mark.parametrize("release", ["0.3.0", "0.4.1"])
def test_every_exported_name_is_importable(released: Callable[[str], Path], release: str) -> None:
    values = {
        f"{module}.{name}": getattr(import_module(module), name, None)
        for module, name in exported_names(released(release))
    }
    assert len(values) > 30
    # A submodule with the same name would hide the exported function.
    missing = {name for name, value in values.items() if isinstance(value, ModuleType | None)}
    assert missing == set()


def test_a_star_import_gives_every_name_of_0_4_1(released: Callable[[str], Path]) -> None:
    missing = []
    for module, name in exported_names(released("0.4.1")):
        namespace: dict[str, object] = {}
        exec(f"from {module} import *", namespace)  # noqa: S102 - allowed only at module level
        if name not in namespace:
            missing.append(f"{module}.{name}")
    assert missing == []


@pytest.mark.parametrize("module", ALIASES)
def test_an_unknown_name_is_an_attribute_error(module: str) -> None:
    assert not hasattr(import_module(module), "no_such_name")


def test_an_alias_imports_its_module_on_first_use() -> None:
    program = (
        "import sys, rotator.web; assert 'rotator.web.server' not in sys.modules; "
        "from rotator.web import serve; assert 'rotator.web.server' in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("class_path", MEMBER_ALIASES)
def test_each_member_alias_names_an_existing_member(class_path: str) -> None:
    assert set(MEMBER_ALIASES[class_path].values()) <= set(dir(resolve_name(class_path)))


def test_a_program_for_0_4_1_can_connect_and_load_its_targets(stand: Stand) -> None:
    from rotator.config import load
    from rotator.wiring import connect

    services = connect(load(stand.write()), mode="status")
    try:
        _, targets = services.with_members(services.context())
        assert [target.name for target in targets] == ["billing-api"]
        assert services.gate is services.rate_limiter
    finally:
        services.close()
