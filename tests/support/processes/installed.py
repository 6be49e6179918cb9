"""Builds the package, and installs it into a new virtual environment as a user would."""

import os
import subprocess
import sys
import sysconfig
import tomllib
import venv
from importlib.metadata import distribution
from pathlib import Path

from packaging.requirements import Requirement

from tests.support.paths import ROOT

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))


def run(*command: str | Path, cwd: Path, env: dict[str, str] | None = None) -> str:
    result = subprocess.run(
        command, cwd=cwd, env=env, capture_output=True, text=True, check=False, timeout=240
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def link_distributions(requirements: list[str], folder: Path) -> None:
    """Link the locked versions of these requirements and their dependencies, and nothing else.

    This avoids downloads, and an import of an undeclared dependency fails as it would for a user.
    """
    for requirement in map(Requirement, requirements):
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            installed = distribution(requirement.name)
            for name in {file.parts[0] for file in installed.files} - {"..", "__pycache__"}:
                if not (folder / name).exists():
                    (folder / name).symlink_to(installed.locate_file(name))
            link_distributions(installed.requires or [], folder)


def build_distributions(folder: Path) -> Path:
    """Build the source distribution in `folder`, and the wheel from that. Return `folder`."""
    build = (sys.executable, "-m", "hatchling", "build", "-d", folder, "-t")
    run(*build, "sdist", cwd=ROOT)
    run("tar", "-xzf", next(folder.glob("*.tar.gz")), cwd=folder)
    run(*build, "wheel", cwd=next(folder.glob("*/pyproject.toml")).parent)
    return folder


def install(source: str, folder: Path) -> dict[str, str]:
    """Install into a new virtual environment, and return the variables of a user's shell."""
    prefix, build_tools = folder / "venv", folder / "build-tools"
    venv.create(prefix, symlinks=True)
    site_packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(prefix)}))
    link_distributions(PYPROJECT["project"]["dependencies"], site_packages)
    build_tools.mkdir()
    link_distributions(["pip", *PYPROJECT["build-system"]["requires"]], build_tools)
    env = {"PATH": f"{prefix / 'bin'}{os.pathsep}{os.environ['PATH']}", "HOME": str(folder)}
    pip = (prefix / "bin/python", "-m", "pip", "install", "--no-index", "--no-compile")
    run(
        *pip, "--no-build-isolation", source, cwd=folder, env=env | {"PYTHONPATH": str(build_tools)}
    )
    return env
