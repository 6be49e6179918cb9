"""What happens to a deployment after its installation, while an application uses its key."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.deployment.kubernetes.cluster import Cluster
from tests.deployment.kubernetes.installation import (
    GUIDE,
    NAMESPACE,
    ClusterInstallation,
    prepare_installation,
)
from tests.deployment.node import WAIT_SECONDS
from tests.deployment.site import OPENROUTER_URL
from tests.support.docs.guides import block_with
from tests.support.paths import ROOT
from tests.support.stand import eventually

pytestmark = pytest.mark.full

UPGRADE = block_with(GUIDE, "helm upgrade")
WAIT_FOR_ROLLOUT = ("rollout", "status", "deployment/rotator", f"--timeout={WAIT_SECONDS}s")


@pytest.fixture
def installation(
    image: str, cluster: Cluster, context: Path, tmp_path: Path
) -> Iterator[ClusterInstallation]:
    """The guide up to `helm install`, with a namespace that enforces Pod Security `restricted`."""
    with prepare_installation(cluster, context, tmp_path) as installation:
        installation.site.retire_quickly()
        installation.follow_guide(until="vault kv put")
        cluster.kubectl("create", "namespace", NAMESPACE)
        installation.site.shell.run_block(block_with(GUIDE, "enforce=restricted"))
        yield installation


def install(installation: ClusterInstallation, options: str = "") -> None:
    installation.site.shell.run_block(f"{block_with(GUIDE, 'helm install').strip()} {options}")


@pytest.fixture
def installed(installation: ClusterInstallation) -> ClusterInstallation:
    install(installation)
    installation.kubectl(*WAIT_FOR_ROLLOUT)
    return installation


def wait_for(condition: Callable[[], object], what: str) -> None:
    eventually(condition, what, WAIT_SECONDS)


def wait_for_log(installed: ClusterInstallation, text: str, *, pods: int = 1) -> None:
    wait_for(lambda: sum(text in log for log in installed.logs.read()) >= pods, f"the log {text!r}")


def only_pod(installed: ClusterInstallation, *, other_than: str = "") -> str:
    """Wait until there is one pod, which is ready, and return its name."""
    wait_for(lambda: len(pods := installed.pods()) == 1 and other_than not in pods, "one pod")
    (name,) = installed.pods()
    installed.kubectl("wait", "--for=condition=Ready", f"pod/{name}", f"--timeout={WAIT_SECONDS}s")
    return name


def request_rotation(installed: ClusterInstallation, pod: str) -> None:
    installed.kubectl("exec", pod, "--", "sh", "-c", "kill -USR1 1")


@contextmanager
def hold_key_creation(installed: ClusterInstallation) -> Iterator[Callable[[], None]]:
    """Hold back OpenRouter's response with a new key. Yield a function that waits for the request."""
    faults = installed.site.sandbox.faults
    number = faults.add(
        Fault(
            kind=FaultKind.LATENCY, method="POST", path="*/keys", seconds=WAIT_SECONDS, effect=True
        )
    )
    yield lambda: wait_for(lambda: faults.hits(number), "a key is being created")
    faults.clear()


def assert_daemon_works(installed: ClusterInstallation, pod: str) -> None:
    """Make a pod rotate the key, and check all that happened so far."""
    site = installed.site
    before = site.served()
    request_rotation(installed, pod)
    wait_for(lambda: site.served() != before, "the pod rotates the key")
    assert_nothing_was_lost(installed)


def assert_nothing_was_lost(installed: ClusterInstallation) -> None:
    """Wait for the retirement of old keys, stop the pods, and verify the logs of all pods."""
    site = installed.site
    site.wait_until_only_the_served_key_exists()
    site.assert_no_call_failed()
    installed.kubectl("scale", "deployment/rotator", "--replicas=0")
    wait_for(lambda: not installed.pods(), "the pods have stopped")
    events = site.verify_audit_trail(installed.logs.read())
    assert {"key.create", "key.delete"} <= {event["event"] for event in events}


def assert_status_shows_daemon(installed, pod):
    output = " ".join(installed.rotator("status").split())
    assert re.search(rf"(is running|was last seen \w+ ago) on {pod}", output), output


def test_the_kubelet_s_probes_find_a_frozen_daemon_and_restart_it(installed) -> None:
    pod = only_pod(installed)
    wait_for_log(installed, '"event":"resync"')

    def container() -> dict:
        (status,) = installed.pods()[pod]["status"]["containerStatuses"]
        return status

    # From inside its container, process 1 cannot be stopped.
    container_id = container()["containerID"].removeprefix("containerd://")
    installed.cluster.signal_container(container_id, "SIGSTOP")
    wait_for(lambda: not container()["ready"], "the readiness probe fails")
    wait_for(lambda: container()["restartCount"] == 1, "the liveness probe causes a restart")
    wait_for(lambda: container()["ready"], "the new container is ready")
    assert_daemon_works(installed, pod)


def test_a_rolling_update_continues_a_rotation_and_status_shows_the_new_pod(installed) -> None:
    site = installed.site
    old = only_pod(installed)
    before = site.served()
    request_rotation(installed, old)
    wait_for(lambda: site.served() != before, "the old pod rotates the key")
    # The targets and policies stay the same, so only the daemon tells the records apart.
    site.edit("cluster.toml", "[openrouter]", "# a remark\n[openrouter]")
    site.shell.run_block(UPGRADE)
    new = only_pod(installed, other_than=old)
    assert_status_shows_daemon(installed, new)
    assert_daemon_works(installed, new)


@pytest.mark.parametrize(
    ("right", "misspelt"),
    [("#management_key", "#managment_key"), ('role = "rotator"', 'role = "rotater"')],
    ids=["management key", "Vault role"],
)
def test_after_a_failed_upgrade_and_a_drain_the_previous_release_starts_again(
    installed, right: str, misspelt: str
) -> None:
    old = only_pod(installed)
    installed.site.edit("cluster.toml", right, misspelt)
    with pytest.raises(AssertionError, match="has been rolled back"):
        installed.site.shell.run_block(
            UPGRADE.replace("helm upgrade", "helm upgrade --timeout 90s")
        )
    wait_for_log(installed, "serving HTTP", pods=2)  # so the new pod did not just start too slowly
    assert only_pod(installed) == old
    assert_status_shows_daemon(installed, old)

    installed.kubectl("drain", "node", f"--timeout={WAIT_SECONDS}s")
    installed.kubectl("uncordon", "node")
    assert_daemon_works(installed, only_pod(installed, other_than=old))


def test_the_upgrade_s_check_finds_a_wrong_address_of_openrouter_and_helm_rolls_back(installed):
    shell = installed.site.shell
    installed.site.edit("cluster.toml", OPENROUTER_URL, OPENROUTER_URL.replace(":8443", ":8444"))
    with pytest.raises(AssertionError, match=r"(?s)STATUS: deployed.*command terminated with exit"):
        shell.run_block(UPGRADE)
    broken = only_pod(installed)
    (rollback,) = re.findall(r"`(helm rollback .+?)`", (ROOT / "docs" / GUIDE).read_text())
    shell.run_block(rollback)
    assert_daemon_works(installed, only_pod(installed, other_than=broken))


def test_a_pod_that_is_deleted_during_a_rotation_finishes_the_rotation(installed) -> None:
    site = installed.site
    old = only_pod(installed)
    before = site.served()
    with hold_key_creation(installed) as wait_for_request:
        request_rotation(installed, old)
        wait_for_request()
        installed.kubectl("delete", "pod", old, "--wait=false")
        wait_for_log(installed, "SIGTERM: finishing the current step")
    only_pod(installed, other_than=old)
    assert site.served() != before
    assert len(site.sandbox.account.all_keys()) == 3  # with the management key
    assert_nothing_was_lost(installed)


def test_the_next_pod_deletes_the_key_of_a_command_that_died_with_its_pod(installed) -> None:
    site = installed.site
    old = only_pod(installed)
    before = site.served()
    command = ("--namespace", NAMESPACE, "exec", old, "--", "rotator", "rotate", "billing-api")
    with (
        hold_key_creation(installed) as wait_for_request,
        installed.cluster.node.spawn("kubectl", *command),
    ):
        wait_for_request()
        installed.kubectl("delete", "pod", old)
    assert site.served() == before
    assert len(site.sandbox.account.all_keys()) == 3  # with the management key
    assert_nothing_was_lost(installed)


def test_two_replicas_create_one_key_and_one_continues_without_the_other(installation) -> None:
    site = installation.site
    install(installation, "--set replicas=2")
    installation.kubectl(*WAIT_FOR_ROLLOUT)
    wait_for_log(installation, '"event":"resync"', pods=2)
    first, second = installation.pods()
    before = site.served()
    with hold_key_creation(installation) as wait_for_request:
        request_rotation(installation, first)
        request_rotation(installation, second)
        wait_for_request()
        wait_for_log(installation, '"event":"operator.command"', pods=2)
    wait_for(lambda: site.served() != before, "the key is rotated")
    site.wait_until_only_the_served_key_exists()
    assert len(site.sandbox.account.all_keys()) == 3  # with the management key

    installation.kubectl("delete", "pod", first)
    assert_daemon_works(installation, second)


def test_the_cron_job_rotates_a_key_and_retires_the_old_one(installation) -> None:
    site = installation.site
    first = site.served_hash()
    site.edit("cluster.toml", 'every = "30d"', 'every = "1m"')
    install(installation, '--set schedule="* * * * *"')
    wait_for(lambda: site.served_hash() != first, "a Job rotates the key")
    wait_for(lambda: first not in site.existing_keys(), "later Jobs delete the old key")

    installation.kubectl("patch", "cronjob/rotator", "--patch", '{"spec": {"suspend": true}}')
    wait_for(lambda: not installation.get("cronjob/rotator")["status"].get("active"), "no Job runs")
    assert {pod["status"]["phase"] for pod in installation.pods().values()} == {"Succeeded"}
    assert site.existing_keys() == site.tracked_keys()
    site.assert_no_call_failed()
    events = site.verify_audit_trail(installation.logs.read())
    assert {"key.create", "key.delete"} <= {event["event"] for event in events}
