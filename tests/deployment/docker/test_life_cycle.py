"""Docker starts the daemon again after a crash and after a reboot, also after a reload."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deployment.docker.installation import ContainerInstallation, prepare_installation
from tests.deployment.engine import DockerEngine
from tests.deployment.node import WAIT_SECONDS
from tests.support.paths import ROOT
from tests.support.stand import eventually

pytestmark = pytest.mark.full

FORMER_RELOAD = "docker kill --signal HUP rotator"


@pytest.fixture
def installed(
    image: str, docker: DockerEngine, context: Path, tmp_path: Path
) -> Iterator[ContainerInstallation]:
    with prepare_installation(docker, context, tmp_path) as installation:
        installation.site.retire_quickly()
        installation.start_daemon()
        yield installation


def state(installed: ContainerInstallation) -> dict:
    return installed.docker.inspect("rotator")["State"]


def crash(installed: ContainerInstallation) -> None:
    """Kill the daemon without Docker's knowledge, as the out-of-memory killer would."""
    pid = state(installed)["Pid"]
    assert pid > 1
    installed.docker.node.run("sh", "-c", f"kill -KILL {pid}")
    eventually(lambda: state(installed)["Pid"] != pid, "Docker sees the crash", WAIT_SECONDS)


def assert_daemon_works(installed: ContainerInstallation) -> None:
    """Make the daemon rotate the key and retire the old one, and check all that happened so far."""
    site = installed.site
    installed.wait_until_ready()
    before = site.served()
    installed.docker.run("exec", "rotator", "sh", "-c", "kill -USR1 1")
    eventually(lambda: site.served() != before, "the daemon rotates the key", WAIT_SECONDS)
    site.wait_until_only_the_served_key_exists()
    site.assert_no_call_failed()
    installed.docker.run("stop", "rotator")
    site.verify_audit_trail([installed.log()])


def test_after_a_reload_docker_restarts_a_crashed_daemon(installed: ContainerInstallation) -> None:
    installed.reload()
    crash(installed)
    assert_daemon_works(installed)


def test_after_a_reload_the_daemon_starts_with_the_engine(installed: ContainerInstallation) -> None:
    installed.reload()
    installed.docker.restart()
    assert_daemon_works(installed)


def test_the_changelog_s_step_restores_the_restart_policy_after_the_former_reload(
    installed: ContainerInstallation,
) -> None:
    changelog = " ".join((ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split())
    (step,) = re.findall(rf"`{FORMER_RELOAD}`.+? run `(.+?)`", changelog)
    installed.reload(FORMER_RELOAD)
    crash(installed)
    assert state(installed)["Status"] == "exited", "Docker no longer takes a signal for a stop"
    installed.site.shell.run_block(step)
    installed.wait_until_ready()

    installed.reload(FORMER_RELOAD)
    installed.site.shell.run_block(step)  # this time, the container is still running
    installed.wait_until_ready()
    installed.docker.restart()
    installed.wait_until_ready()
    crash(installed)
    assert_daemon_works(installed)
