"""The container guide on Docker's engine: every command runs, and does what the guide says."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deployment.docker.installation import (
    PUBLISHED_PORT,
    ContainerInstallation,
    prepare_installation,
)
from tests.deployment.engine import DockerEngine
from tests.support.daemon.http_server import http_get
from tests.support.docs.guides import blocks, suggested_command


@pytest.fixture
def installed(
    image: str, docker: DockerEngine, context: Path, tmp_path: Path
) -> Iterator[ContainerInstallation]:
    with prepare_installation(docker, context, tmp_path) as installation:
        installation.start_daemon()
        yield installation


def test_the_guide_starts_a_daemon_and_rotates_a_key(installed: ContainerInstallation) -> None:
    site = installed.site
    first = site.served_hash()
    output = installed.follow_guide(until="docker logs")
    assert site.served_hash() != first
    assert site.served_hash()[:12] in output
    assert site.existing_keys() == site.tracked_keys() == {first, site.served_hash()}
    for path in ("/healthz", "/metrics"):
        assert http_get(PUBLISHED_PORT, path)[0] == 200
    site.assert_no_call_failed()

    installed.docker.run("stop", "rotator")
    assert installed.docker.inspect("rotator")["State"]["ExitCode"] == 0
    events = site.verify_audit_trail([installed.log()])
    assert "rotate" in {event.get("command") for event in events}


@pytest.mark.full
def test_the_rest_of_the_guide_reloads_and_uninstalls(installed: ContainerInstallation) -> None:
    shell = installed.site.shell
    installed.follow_guide(until="docker logs")
    reload, stop = installed.remaining
    installed.reload(reload)
    (preview,) = blocks("uninstall.md", "Preview the removal")
    allow = suggested_command(shell.run_block(f"{stop}{preview.strip()} || true"))
    (again,) = (line for line in stop.splitlines() if line.startswith("rotator()"))
    output = shell.run_block(f"{again}\n{allow}\n{preview}rotator uninstall --yes")
    assert "billing-api" in output
    shell.run_block(output.rpartition("To remove the rest, run:\n")[2])
    assert "rotator" not in shell.run_block("vault policy list; vault secrets list")
    installed.site.assert_no_call_failed()
