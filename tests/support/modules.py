"""The files and modules of the product: all of the `rotator` package except its sandbox."""

from pathlib import Path

from tests.support.paths import ROOT


def product_files() -> list[Path]:
    files = sorted((ROOT / "rotator").rglob("*.py"))
    return [file for file in files if not file.is_relative_to(ROOT / "rotator/sandbox")]


def product_modules() -> list[str]:
    """Return the names of the modules without importing any, as `pkgutil.walk_packages` would."""
    return sorted(
        ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        for file in product_files()
    )
