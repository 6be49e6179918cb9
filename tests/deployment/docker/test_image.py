"""The container image: its contents, that it builds reproducibly, and that it runs unprivileged."""

import json
import re
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

import rotator
from tests.deployment.commands import run_program
from tests.deployment.conftest import NOT_DONE
from tests.deployment.downloads import BASE_IMAGE
from tests.deployment.engine import HARDENED, DockerEngine
from tests.support.paths import ROOT

LOCK = ROOT / "requirements/run.txt"
RUN = ("run", "--rm", "--network=none", *HARDENED)

Shell = Callable[..., str]


@pytest.fixture
def config(image: str, docker: DockerEngine) -> dict[str, Any]:
    return docker.inspect(image)["Config"]


@pytest.fixture
def shell(image: str, docker: DockerEngine) -> Shell:
    """A function that runs a script with the image's shell, and returns its standard output."""
    return lambda script, name=image: docker.run(*RUN, "--entrypoint=sh", name, "-c", script).stdout


# --- contents ------------------------------------------------------------------------------------


def test_hadolint_finds_nothing() -> None:
    hadolint = Path(sys.executable).with_name("hadolint")
    assert run_program([str(hadolint), "deploy/Dockerfile"]).stdout == ""


def test_the_base_is_pinned_to_a_patch_release_of_python() -> None:
    dockerfile = (ROOT / "deploy/Dockerfile").read_text(encoding="utf-8")
    (base,) = re.findall(r"^ARG BASE=(\S+)$", dockerfile, re.MULTILINE)
    assert re.fullmatch(r"docker\.io/library/python:3\.\d+\.\d+-slim-[a-z]+(@sha256:\w{64})?", base)
    assert re.findall(r"^FROM (\S+)", dockerfile, re.MULTILINE) == ["${BASE}", "build", "${BASE}"]


def test_the_image_has_oci_labels_and_runs_as_a_numeric_user(config: dict[str, Any]) -> None:
    labels = config["Labels"]
    prefix = "org.opencontainers.image."
    assert labels[prefix + "licenses"] == "Apache-2.0"
    assert {prefix + name for name in ("title", "description", "version", "revision")} <= set(
        labels
    )
    assert labels[prefix + "base.name"] == BASE_IMAGE
    assert config["User"] == "10001:10001"
    assert config["Entrypoint"] == ["rotator"]
    assert config["Cmd"] == ["run"]


def test_what_the_image_adds_to_its_base_is_small(shell: Shell) -> None:
    used = int(shell("du -sk /opt/rotator").split()[0])
    assert used < 90 * 1024  # a fifth of it is apprise, which sends notifications


def test_there_is_no_compiler_and_the_environment_has_no_installer(shell: Shell) -> None:
    assert shell("command -v cc gcc g++ clang make || true") == ""
    programs = shell("ls /opt/rotator/bin").split()
    assert [name for name in programs if not name.startswith("python")] == ["rotator"]
    assert "No module named pip" in shell("/opt/rotator/bin/python -m pip 2>&1 || true")


def test_the_manual_is_included(shell: Shell) -> None:
    assert shell("rotator docs runbook").startswith("# Troubleshooting")


def test_the_runtime_user_owns_no_file_and_cannot_write_to_the_installation(shell: Shell) -> None:
    script = "find /opt/rotator ! -type l -writable; find / -xdev -user 10001 2>/dev/null || true"
    assert shell(script) == ""


def test_every_module_is_precompiled_because_the_file_system_is_read_only(shell: Shell) -> None:
    listed = shell("find /opt/rotator/lib -name '*.py' -o -name '*.pyc'").split()
    sources = {Path(path) for path in listed if path.endswith(".py")}
    compiled = {Path(path) for path in listed if path.endswith(".pyc")}
    assert len(sources) > 500
    assert {path.parent.parent / f"{path.name.split('.')[0]}.py" for path in compiled} == sources


# --- locked dependencies and reproducibility -----------------------------------------------------


def test_the_bill_of_materials_is_valid_and_names_what_the_lock_pins(shell: Shell) -> None:
    text = shell("cat /opt/rotator/sbom.cdx.json")
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(text) is None
    document = json.loads(text)
    listed = {component["name"]: component["version"] for component in document["components"]}
    pins = re.findall(r"^([a-z0-9-]+)==(\S+) (;?)", LOCK.read_text(encoding="utf-8"), re.MULTILINE)
    assert listed.items() <= {(name, version) for name, version, _ in pins}
    assert {name for name, _, marked in pins if not marked} <= set(listed)
    root_component = document["metadata"]["component"]
    assert (root_component["name"], root_component["version"]) == (
        "openrouter-rotator",
        rotator.__version__,
    )
    assert all(component["externalReferences"][0]["hashes"] for component in document["components"])
    assert [
        component["name"] for component in document["components"] if not component.get("licenses")
    ] == []


@pytest.mark.full
def test_a_second_build_from_the_same_source_has_the_same_files(
    shell: Shell, config: dict[str, Any], docker: DockerEngine, context: Path, tmp_path: Path
) -> None:
    name = "localhost/openrouter-rotator:again"
    elsewhere = tmp_path / "checkout"
    shutil.copytree(context, elsewhere, copy_function=shutil.copy)  # same modes, new mtimes
    docker.build(elsewhere, name, "--no-cache")
    # Docker records the time of the build in the layers, so their digests differ.
    script = "tar --create --sort=name --mtime=@0 --directory=/opt rotator | sha256sum"
    assert shell(script, name) == shell(script)
    assert docker.inspect(name)["Config"] | {"Image": ""} == config | {"Image": ""}
    docker.build(elsewhere, name, "--build-arg=VERSION=9.8.7")  # as a release does
    assert docker.inspect(name)["Config"]["Labels"]["org.opencontainers.image.version"] == "9.8.7"


def test_the_locked_versions_are_not_known_to_be_vulnerable(
    record_property: Callable[[str, object], None],
) -> None:
    audit = Path(sys.executable).with_name("pip-audit")
    result = run_program(
        [
            str(audit), "--requirement", str(LOCK), "--require-hashes", "--disable-pip",
            "--progress-spinner", "off", "--format", "json",
        ],
        check=False,
    )  # fmt: skip
    has_report = result.stdout.startswith("{")
    dependencies = json.loads(result.stdout)["dependencies"] if has_report else []
    audited = [entry for entry in dependencies if "vulns" in entry]
    if len(audited) < len(dependencies) or not dependencies:
        record_property(
            NOT_DONE,
            f"the lock was NOT audited, or not wholly ({len(audited)} of {len(dependencies) or 'all'}): "
            "pip-audit could not reach its data",
        )
    assert has_report or "Error" in result.stderr, result.stderr
    assert [entry["name"] for entry in audited if entry["vulns"]] == []


# --- running the image ---------------------------------------------------------------------------


def test_help_and_an_offline_check_need_no_network_and_no_writable_file_system(
    image: str, docker: DockerEngine, tmp_path: Path
) -> None:
    assert "Usage: rotator" in docker.run(*RUN, image, "--help").stdout
    file = Path(shutil.copy(ROOT / "deploy/compose/config.toml", tmp_path))
    file.chmod(0o644)
    volume = f"--volume={file}:/etc/rotator/config.toml:ro"
    assert "2 targets" in docker.run(*RUN, volume, image, "check", "--offline").stdout
    refused = docker.run(*RUN, image, "check", "--offline", check=False)
    assert refused.returncode == 2  # no configuration was mounted
