"""The container image: its contents, that it builds reproducibly, and that it runs unprivileged."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import hvac
import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

import rotator
from rotator.sandbox.server import Sandbox
from tests.deployment import containers
from tests.deployment.conftest import NOT_DONE
from tests.deployment.containers import run_command, run_program
from tests.support.paths import ROOT
from tests.support.servers.vault_server import VaultServer

LOCK = ROOT / "requirements/run.txt"


@pytest.fixture(scope="module")
def inspected(image: str) -> dict[str, Any]:
    (image_info,) = json.loads(run_program(["podman", "image", "inspect", image]).stdout)
    assert isinstance(image_info, dict)
    return image_info


def shell(image: str, script: str) -> str:
    """Run a script with the image's shell, and return its standard output."""
    command = run_command("-c", script, options=["--entrypoint", "sh"])
    return run_program(command).stdout


# --- contents ------------------------------------------------------------------------------------


def test_hadolint_finds_nothing() -> None:
    hadolint = Path(sys.executable).with_name("hadolint")
    assert run_program([str(hadolint), "deploy/Dockerfile"]).stdout == ""


def test_the_base_is_pinned_to_a_patch_release_of_python() -> None:
    dockerfile = (ROOT / "deploy/Dockerfile").read_text(encoding="utf-8")
    (base,) = re.findall(r"^ARG BASE=(\S+)$", dockerfile, re.MULTILINE)
    assert re.fullmatch(r"docker\.io/library/python:3\.\d+\.\d+-slim-[a-z]+(@sha256:\w{64})?", base)
    assert re.findall(r"^FROM (\S+)", dockerfile, re.MULTILINE) == ["${BASE}", "build", "${BASE}"]


def test_the_image_has_oci_labels_and_runs_as_a_numeric_user(inspected: dict[str, Any]) -> None:
    labels = inspected["Labels"]
    prefix = "org.opencontainers.image."
    assert labels[prefix + "version"] == rotator.__version__
    assert labels[prefix + "licenses"] == "Apache-2.0"
    assert {prefix + "title", prefix + "description", prefix + "revision"} <= set(labels)
    assert labels[prefix + "base.name"] == containers.base_image()
    assert inspected["Config"]["User"] == "10001:10001"
    assert inspected["Config"]["Entrypoint"] == ["rotator"]
    assert inspected["Config"]["Cmd"] == ["run"]


def test_what_the_image_adds_to_its_base_is_small(image: str) -> None:
    used = int(shell(image, "du -sk /opt/rotator").split()[0])
    assert used < 80 * 1024  # a third of it is apprise, which sends notifications


def test_there_is_no_compiler_and_the_environment_has_no_installer(image: str) -> None:
    assert shell(image, "command -v cc gcc g++ clang make || true") == ""
    programs = shell(image, "ls /opt/rotator/bin").split()
    assert [name for name in programs if not name.startswith("python")] == ["rotator"]
    assert "No module named pip" in shell(image, "/opt/rotator/bin/python -m pip 2>&1 || true")


def test_the_manual_is_included(image: str) -> None:
    assert shell(image, "rotator docs runbook").startswith("# Troubleshooting")


def test_the_runtime_user_owns_no_file_and_cannot_write_to_the_installation(image: str) -> None:
    script = "find /opt/rotator ! -type l -writable; find / -xdev -user 10001 2>/dev/null || true"
    assert shell(image, script) == ""


def test_every_module_is_precompiled_because_the_file_system_is_read_only(image: str) -> None:
    listed = shell(image, "find /opt/rotator/lib -name '*.py' -o -name '*.pyc'").split()
    sources = {Path(path) for path in listed if path.endswith(".py")}
    compiled = {Path(path) for path in listed if path.endswith(".pyc")}
    assert len(sources) > 500
    assert {path.parent.parent / f"{path.name.split('.')[0]}.py" for path in compiled} == sources


# --- locked dependencies and reproducibility -----------------------------------------------------


def test_the_bill_of_materials_is_valid_and_names_what_the_lock_pins(image: str) -> None:
    text = shell(image, "cat /opt/rotator/sbom.cdx.json")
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
def test_a_second_build_from_the_same_source_is_the_same_image(
    inspected: dict[str, Any], context: Path, tmp_path: Path
) -> None:
    name = "localhost/openrouter-rotator:again"
    elsewhere = tmp_path / "checkout"
    shutil.copytree(context, elsewhere, copy_function=shutil.copy)  # same modes, new mtimes
    containers.build(elsewhere, name)
    (again,) = json.loads(run_program(["podman", "image", "inspect", name]).stdout)
    assert again["RootFS"] == inspected["RootFS"]  # the digests of its layers
    assert again["Config"] == inspected["Config"]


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

CONFIG = """\
instance = "image"

[openrouter]
base_url = "{openrouter}"
management_key = {{ file = "/run/secrets/management-key" }}
writes_per_minute = 6000

[vault]
address = "{vault}"
auth = {{ method = "token", token = {{ file = "/run/secrets/vault-token" }} }}
state = "secret/{prefix}/state"

[daemon]
heartbeat = "1s"
adopt_over = "0s"

[audit]
path = "-"

[policy.standard]
grace = "1h"

[[target]]
name = "billing-api"
secret = "secret/{prefix}/billing"
field = "OPENROUTER_API_KEY"
"""


@pytest.fixture
def mounted(tmp_path: Path, real_vault: VaultServer) -> Iterator[tuple[list[str], str]]:
    """Options that mount the configuration and credentials, and the target's path in Vault."""
    with Sandbox(with_vault=False) as sandbox:
        prefix = uuid.uuid4().hex
        files = {
            "/etc/rotator/config.toml": CONFIG.format(
                openrouter=sandbox.openrouter_url, vault=real_vault.address, prefix=prefix
            ),
            "/run/secrets/management-key": sandbox.management_key,
            "/run/secrets/vault-token": real_vault.root_token,
        }
        options = []
        for number, (path, text) in enumerate(files.items()):
            file = tmp_path / str(number)
            file.write_text(text, encoding="utf-8")
            options.append(f"--volume={file}:{path}:ro")
        yield options, f"{prefix}/billing"


def test_help_and_an_offline_check_need_no_network_and_no_writable_file_system(
    image: str, mounted: tuple[list[str], str]
) -> None:
    options, _ = mounted
    assert "Usage: rotator" in run_program(run_command("--help")).stdout
    checked = run_program(run_command("check", "--offline", options=options))
    assert "billing-api" in checked.stdout or "OK" in checked.stdout.upper()
    refused = run_program(run_command("check", "--offline"), check=False)
    assert refused.returncode == 2  # no configuration was mounted


def test_a_key_is_rotated_from_the_image_and_the_audit_trail_is_on_standard_output(
    image: str, mounted: tuple[list[str], str], real_vault: VaultServer
) -> None:
    options, path = mounted
    once = run_program(run_command("run", "--once", options=options, network="host"))
    events = [json.loads(line)["event"] for line in once.stdout.splitlines() if line[0] == "{"]
    assert {"key.create", "secret.publish"} <= set(events)
    client = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    first = client.secrets.kv.v2.read_secret_version(path, raise_on_deleted_version=True)
    run_program(run_command("rotate", "billing-api", options=options, network="host"))
    second = client.secrets.kv.v2.read_secret_version(path, raise_on_deleted_version=True)
    client.adapter.close()
    values = [secret["data"]["data"]["OPENROUTER_API_KEY"] for secret in (first, second)]
    assert values[0] != values[1]
    assert not any(value in once.stdout + once.stderr for value in values)


def test_the_daemon_s_output_has_a_command_s_events_and_sigterm_stops_it_cleanly(
    image: str, mounted: tuple[list[str], str]
) -> None:
    options, _ = mounted
    name = f"rotator-{uuid.uuid4().hex[:8]}"
    command = run_command(options=[*options, f"--name={name}"], network="host")
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as run:
        assert run.stdout
        first = json.loads(run.stdout.readline())
        assert first["instance"] == "image"
        result = run_program(containers.podman("exec", name, "rotator", "rotate", "billing-api"))
        run_program(containers.podman("stop", "--time=60", name))
        out, logs = run.communicate(timeout=240)
    assert run.returncode == 0, logs
    events = [json.loads(line) for line in out.splitlines()]
    assert "rotate" in {event.get("command") for event in events}
    assert result.stdout.startswith("billing-api: ")
