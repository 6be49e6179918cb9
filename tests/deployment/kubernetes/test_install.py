"""The Kubernetes guide, followed against a real API server, and the resulting pods."""

from __future__ import annotations

import copy
import json
from typing import Any

import hvac
import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.deployment import containers
from tests.deployment.guides import blocks
from tests.deployment.kubernetes.conftest import ClusterInstallation
from tests.deployment.kubernetes.node import NAMESPACE
from tests.support.stand import eventually

# --- the objects ---------------------------------------------------------------------------------


def test_the_chart_installs_into_the_guide_s_namespace_without_a_warning(
    installed: ClusterInstallation,
) -> None:
    output = installed.output_of("helm install")
    assert "STATUS: deployed" in output
    assert "Warning" not in output

    def warnings(deployment: dict[str, Any]) -> str:
        words = ("create", "--dry-run=server", "-f", "-")
        return installed.cluster.kubectl(*words, stdin=json.dumps(deployment)).stderr

    # The namespace has enforced Pod Security only since then. It warns about a template that it
    # would reject.
    template = installed.node.template()
    deployment = {
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "copy", "namespace": NAMESPACE},
        "spec": {"selector": {"matchLabels": template["metadata"]["labels"]}, "template": template},
    }  # fmt: skip
    assert warnings(deployment) == ""
    template["spec"]["hostPID"] = True
    assert "would violate PodSecurity" in warnings(deployment)


def pod(installed: ClusterInstallation, name: str) -> dict[str, Any]:
    """Return a Pod manifest that is built from the Deployment's template."""
    template = copy.deepcopy(installed.node.template())
    return {
        "apiVersion": "v1", "kind": "Pod", "spec": template["spec"],
        "metadata": {**template["metadata"], "name": name, "namespace": NAMESPACE},
    }  # fmt: skip


def create(installed: ClusterInstallation, document: dict[str, Any]) -> tuple[int, str]:
    result = installed.cluster.kubectl("create", "-f", "-", stdin=json.dumps(document), check=False)
    return result.returncode, result.stdout + result.stderr


def test_a_pod_of_the_template_is_admitted_under_pod_security_restricted(
    installed: ClusterInstallation,
) -> None:
    assert create(installed, pod(installed, "of-the-template")) == (
        0,
        "pod/of-the-template created\n",
    )


@pytest.mark.parametrize(
    ("what", "change"),
    [
        ("root", {"runAsUser": 0, "runAsNonRoot": False}),
        ("capabilities", {"capabilities": {"add": ["NET_ADMIN"]}}),
        ("escalation", {"allowPrivilegeEscalation": True}),
        ("unconfined", {"seccompProfile": {"type": "Unconfined"}}),
    ],
)
def test_a_pod_with_more_privileges_is_rejected(
    installed: ClusterInstallation, what: str, change: dict[str, Any]
) -> None:
    privileged = pod(installed, f"wants-{what}")
    privileged["spec"]["containers"][0]["securityContext"] |= change
    code, output = create(installed, privileged)
    assert code != 0
    assert "forbidden" in output
    assert "violates PodSecurity" in output


def test_the_service_account_may_do_nothing_in_the_cluster(installed: ClusterInstallation) -> None:
    who = f"--as=system:serviceaccount:{NAMESPACE}:rotator"
    for verb, kind in (
        ("get", "secrets"),
        ("list", "pods"),
        ("create", "pods"),
        ("get", "configmaps"),
    ):
        words = ("auth", "can-i", verb, kind, "--namespace", NAMESPACE, who)
        assert installed.cluster.kubectl(*words, check=False).stdout == "no\n"


# --- Vault ---------------------------------------------------------------------------------------


def login(installed: ClusterInstallation, token: str) -> Any:
    client = hvac.Client(url=installed.vault.address)
    try:
        return client.auth.kubernetes.login(role="rotator", jwt=token)["auth"]
    finally:
        client.adapter.close()


def test_vault_reviews_the_pod_s_token_at_the_api_server_and_accepts_the_login(
    installed: ClusterInstallation,
) -> None:
    auth = login(installed, installed.node.token())
    assert auth["metadata"]["service_account_name"] == "rotator"
    assert auth["token_policies"] == ["default", "rotator"]


def test_vault_rejects_another_audience_and_another_service_account(
    installed: ClusterInstallation,
) -> None:
    with pytest.raises(hvac.exceptions.Forbidden):
        login(installed, installed.node.token(audience="somebody-else"))
    installed.cluster.kubectl("create", "serviceaccount", "other", "--namespace", NAMESPACE)
    with pytest.raises(hvac.exceptions.Forbidden):
        login(installed, installed.node.token(account="other"))


# --- the pods ------------------------------------------------------------------------------------


def test_the_commands_of_the_guide_worked_inside_a_pod(installed: ClusterInstallation) -> None:
    assert "billing-api" in installed.output_of("-- rotator status")
    logs = installed.output_of("-- rotator rotate billing-api")
    lines = [json.loads(line) for line in logs.splitlines() if line.startswith("{")]
    assert {"seq", "prev"} <= set().union(*lines)  # the audit trail, on standard output
    assert installed.served().startswith("sk-or-")
    assert installed.served() not in logs


@pytest.mark.parametrize("number", [0, 1])
def test_each_pod_passes_its_probes(installed: ClusterInstallation, number: int) -> None:
    node = installed.node
    assert eventually(lambda: node.probe(number, "livenessProbe") == 200, "it lives")
    assert eventually(lambda: node.probe(number, "readinessProbe") == 200, "it is ready")


def test_a_pod_runs_as_the_template_says(installed: ClusterInstallation) -> None:
    name = installed.node.container(0)
    (container,) = json.loads(containers.run_program(["podman", "inspect", name]).stdout)
    assert container["HostConfig"]["ReadonlyRootfs"] is True
    assert container["EffectiveCaps"] in (None, [])
    status = installed.node.exec_in_pod(
        0, "sh", "-c", "id -u; grep -E 'NoNewPrivs|CapBnd' /proc/1/status"
    )
    assert status.split() == ["10001", "CapBnd:", "0" * 16, "NoNewPrivs:", "1"]


def test_one_pod_keeps_working_when_the_other_is_killed(installed: ClusterInstallation) -> None:
    before = installed.served()
    installed.node.kill(0)
    assert installed.node.probe(1, "livenessProbe") == 200
    installed.node.exec_in_pod(1, "rotator", "rotate", "billing-api")
    assert installed.served() != before
    assert installed.node.probe(1, "readinessProbe") == 200


def test_an_upgrade_in_the_middle_of_a_rotation_loses_nothing(
    installed: ClusterInstallation,
) -> None:
    before, node = installed.served(), installed.node
    slow = Fault(kind=FaultKind.LATENCY, api="openrouter", method="POST", seconds=3, effect=True)
    number = installed.sandbox.faults.add(slow)
    # SIGUSR1 rotates all targets.
    containers.run_program(containers.podman("kill", "--signal=USR1", node.container(1)))
    assert eventually(lambda: installed.sandbox.faults.hits(number), "a key is being made")
    (upgrade,) = (block for block in blocks("install-kubernetes.md") if "helm upgrade" in block)
    installed.shell.run_block(upgrade)
    for replica in range(2):
        node.replace(replica)
    assert eventually(lambda: installed.served() != before, "the new key is served", 60)

    def known() -> set[str]:
        (target,) = json.loads(node.exec_in_pod(0, "rotator", "status", "--json"))["targets"]
        return {key["hash"] for key in (target["served"], *target["retiring"])}

    keys = installed.sandbox.account.all_keys()
    working = {key["hash"] for key in keys if not key["management"] and not key.get("deleted")}
    assert eventually(lambda: working == known(), "each key is served or on its way out", 60)


def test_a_leaked_key_is_replaced_from_inside_a_pod(installed: ClusterInstallation) -> None:
    leaked = installed.served()
    (installed.shell.folder / "leaked.txt").write_text(leaked)
    installed.follow_guide(until="rotator leaked")
    assert "Revoked" in installed.output_of("rotator leaked")
    assert installed.served() != leaked


def test_the_rest_of_the_guide_changes_the_configuration_and_uninstalls(
    installed: ClusterInstallation,
) -> None:
    file = installed.shell.folder / "cluster.toml"
    before = installed.node.template()["spec"]
    file.write_text(file.read_text(encoding="utf-8").replace('"1s"', '"2s"'), encoding="utf-8")
    installed.follow_guide(until="helm upgrade")
    after = installed.node.template()["spec"]
    names = [spec["volumes"][0]["configMap"]["name"] for spec in (before, after)]
    assert names[0] != names[1]  # a new ConfigMap name makes Kubernetes replace the pods
    assert after["containers"][0]["image"] == before["containers"][0]["image"]
    installed.follow_guide(until="helm uninstall")
    assert list(installed.remaining) == []
    quickstart_variables = (
        f"ROTATOR_CONFIG=config.toml OPENROUTER_MANAGEMENT_KEY={installed.sandbox.management_key}"
    )
    (preview,) = blocks("uninstall.md", "Preview the removal")
    assert "state in rotator/main" in installed.shell.run_block(
        f"export {quickstart_variables}\n{preview}"
    )
    words = ("get", "deployment,configmap,serviceaccount,networkpolicy", "--namespace", NAMESPACE)
    left = installed.cluster.kubectl(*words, "--selector=app.kubernetes.io/name=rotator")
    assert "No resources found" in left.stderr
