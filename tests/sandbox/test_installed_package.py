"""The package is self-sufficient: after an installation, nothing needs a checkout or an extra."""

import json
import tarfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from zipfile import ZipFile

import pytest

from rotator.sandbox.demo.story import NEXT_STEPS
from rotator.sandbox.demo.targets import TARGET_NAMES
from tests.sandbox.command import run_printed_commands, serving
from tests.support.paths import ROOT
from tests.support.processes.installed import build_distributions, install, run

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the source distribution, and the wheel that was built from it."""
    folder = tmp_path_factory.mktemp("dist")
    return build_distributions(folder)


def git_url(folder: Path) -> str:
    """Commit the working tree to a new repository, so that uncommitted changes are tested too."""
    repository = folder / "rotator.git"
    run("git", "init", "--bare", repository, cwd=folder)
    git = ("git", f"--git-dir={repository}", f"--work-tree={ROOT}")
    tracked = {path.partition("/")[0] for path in run("git", "ls-files", cwd=ROOT).splitlines()}
    run(*git, "add", "--", *tracked, cwd=ROOT)
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.com")
    run(*git, *identity, "commit", "--no-gpg-sign", "--no-verify", "-m", "test", cwd=ROOT)
    return f"git+{repository.as_uri()}"


def check_demo_text(rotator: Path, folder: Path, env: dict[str, str]) -> None:
    temporary = folder / "temporary"
    temporary.mkdir()
    output = run(
        rotator, "demo", "--seconds", "5", cwd=folder, env=env | {"TMPDIR": str(temporary)}
    )
    lines = output.splitlines()
    for name in TARGET_NAMES:
        events = {line.split()[2] for line in lines if line.split()[1:2] == [name]}
        assert events >= {"adopted", "created", "published", "unused", "disabled", "deleted"}, (
            output
        )
    assert "Result: passed" in lines
    assert "applications, 0 failed\n  0 orphaned keys, audit trail intact" in output
    assert tuple(lines[-len(NEXT_STEPS) :]) == NEXT_STEPS
    assert max(map(len, lines)) <= 80
    assert "\x1b" not in output
    assert not list(temporary.iterdir())


def check_demo_json(rotator: Path, folder: Path, env: dict[str, str]) -> None:
    result = json.loads(run(rotator, "demo", "--seconds", "5", "--json", cwd=folder, env=env))
    assert (result["ok"], result["failed"], result["problems"]) == (True, 0, [])
    assert all(target["rotations"] and target["deleted"] for target in result["targets"])
    sample = json.loads((ROOT / "docs/json-samples.json").read_bytes())["demo"]
    assert list(result) == list(sample)
    assert list(result["targets"][0]) == list(sample["targets"][0])


def install_and_use(source: str, folder: Path, check_demo: Callable[..., None]) -> None:
    folder.mkdir()
    env = install(source, folder)
    rotator = folder / "venv/bin/rotator"
    check_demo(rotator, folder, env)
    with serving([rotator, "sandbox"], folder, env) as output:
        assert " -> " in run_printed_commands(output, "To rotate the key in", folder, env)

    assert run(rotator, "docs", "runbook", cwd=folder, env=env).startswith("# Troubleshooting\n")


def test_the_wheel_and_the_git_url_each_run_the_demo_and_a_rotation(
    dist: Path, tmp_path: Path
) -> None:
    """Each installation checks one of the demo's outputs, because a run takes many seconds."""
    with ThreadPoolExecutor() as pool:  # concurrently, because the demo mostly waits
        wheel = str(next(dist.glob("*.whl")))
        runs = [
            pool.submit(install_and_use, wheel, tmp_path / "wheel", check_demo_text),
            pool.submit(install_and_use, git_url(tmp_path), tmp_path / "git", check_demo_json),
        ]
    for future in runs:
        future.result()


def test_both_distributions_contain_the_manual_deployment_files_and_examples(dist: Path) -> None:
    patterns = ("docs/*.md", "deploy", "examples", "docs/config.example.toml")
    expected = set(run("git", "ls-files", *patterns, cwd=ROOT).splitlines())
    with tarfile.open(next(dist.glob("*.tar.gz"))) as sdist:
        assert expected - {name.partition("/")[2] for name in sdist.getnames()} == set()
    with ZipFile(next(dist.glob("*.whl"))) as wheel:
        for name in expected:
            assert wheel.read(f"rotator/share/{name}") == (ROOT / name).read_bytes(), name
        top_level = {name.partition("/")[0] for name in wheel.namelist()}
    assert {name for name in top_level if not name.endswith(".dist-info")} == {"rotator"}
