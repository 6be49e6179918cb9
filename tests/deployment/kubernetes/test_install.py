"""The Kubernetes guide, followed verbatim on a real cluster, and the resulting pod."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.deployment.kubernetes.cluster import Cluster
from tests.deployment.kubernetes.installation import (
    GUIDE,
    NAMESPACE,
    ClusterInstallation,
    prepare_installation,
)
from tests.deployment.site import CUSTOMER_GROUP
from tests.support.docs.guides import block_with, blocks, section_of
from tests.support.paths import ROOT


@pytest.fixture(scope="module")
def installed(
    image: str, cluster: Cluster, context: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ClusterInstallation]:
    """Follow the guide up to its first rotation."""
    with prepare_installation(cluster, context, tmp_path_factory.mktemp("home")) as installation:
        installation.follow_guide(until="rotator rotate billing-api")
        yield installation


# --- the objects ---------------------------------------------------------------------------------


def test_the_chart_installs_and_its_pod_meets_pod_security_restricted(
    installed: ClusterInstallation,
) -> None:
    output = installed.output_of("helm install")
    assert "STATUS: deployed" in output
    # The label makes the API server warn about each running pod that it would reject.
    assert "Warning" not in output + installed.output_of("enforce=restricted")

    spec = installed.get("deployment/rotator")["spec"]["template"]["spec"]

    def create_pod() -> str:
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "copy"}, "spec": spec}
        words = ("create", "--namespace", NAMESPACE, "--dry-run=server", "--filename=-")
        return installed.cluster.kubectl(*words, stdin=json.dumps(pod), check=False).stderr

    assert create_pod() == ""
    spec["containers"][0]["securityContext"]["allowPrivilegeEscalation"] = True
    assert "violates PodSecurity" in create_pod()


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


def log_in(installed: ClusterInstallation, account: str, audience: str) -> tuple[int, Any]:
    token = installed.kubectl("create", "token", account, "--audience", audience).strip()
    login = {"role": "rotator", "jwt": token}
    return installed.site.vault.call("POST", "/v1/auth/kubernetes/login", login)


def test_vault_accepts_only_rotator_s_service_account_with_the_audience_vault(
    installed: ClusterInstallation,
) -> None:
    _, accepted = log_in(installed, "rotator", "vault")
    assert accepted["auth"]["token_policies"] == ["default", "rotator"]
    assert log_in(installed, "rotator", "somebody-else")[0] == 403
    installed.kubectl("create", "serviceaccount", "other")
    assert log_in(installed, "other", "vault")[0] == 403


# --- the pod -------------------------------------------------------------------------------------


def test_the_guide_rotates_a_key_and_the_pod_s_log_has_the_audit_trail(
    installed: ClusterInstallation,
) -> None:
    site = installed.site
    assert site.served_hash()[:12] in installed.output_of("rotator rotate billing-api")
    assert len(site.existing_keys()) == 2
    assert site.existing_keys() == site.tracked_keys()
    site.assert_no_call_failed()
    events = site.verify_audit_trail([installed.kubectl("logs", "deployment/rotator")])
    assert {"key.create", "secret.publish"} <= {event["event"] for event in events}


def test_the_pod_runs_without_privileges_on_a_read_only_file_system(
    installed: ClusterInstallation,
) -> None:
    script = "id -u; grep -E 'NoNewPrivs|CapBnd|Seccomp:' /proc/1/status; grep ' / ' /proc/mounts"
    *status, root = installed.kubectl(
        "exec", "deployment/rotator", "--", "sh", "-c", script
    ).splitlines()
    assert status == ["10001", f"CapBnd:\t{0:016}", "NoNewPrivs:\t1", "Seccomp:\t2"]
    assert root.split()[3].startswith("ro,")


def enable_customer_api(installed: ClusterInstallation) -> str:
    """Upgrade the release as the guide's section on the API says, and return helm's output."""
    guide = (ROOT / "docs" / GUIDE).read_text(encoding="utf-8")
    section = section_of(guide, "Enable the customer API")
    *settings, options = re.findall(r"`(\w+ = .+?|--set .+?)`", section)
    table = "\n".join(("[http.api]", 'groups = ["customers"]', *settings))
    installed.site.edit("cluster.toml", "[http]", f"{CUSTOMER_GROUP}\n{table}\n\n[http]")
    shell = installed.site.shell
    shell.run_block("rotator --config cluster.toml vault-policy | vault policy write rotator -")
    return shell.run_block(
        block_with(GUIDE, "helm upgrade").replace("--atomic", f"--atomic {options}")
    )


@pytest.mark.full
def test_the_rest_of_the_guide_revokes_a_key_changes_the_configuration_and_uninstalls(
    installed: ClusterInstallation,
) -> None:
    site = installed.site
    leaked = site.served()
    (site.shell.folder / "leaked.txt").write_text(leaked)
    installed.follow_guide(until="rotator leaked")
    assert "Revoked" in installed.output_of("rotator leaked")
    assert site.served() != leaked

    # The guide has applied only the other operator's example.
    example = str(ROOT / "examples/kubernetes/external-secrets.yaml")
    installed.cluster.kubectl("--namespace", "billing", "apply", "--filename", example)
    installed.follow_guide(until="force-sync")
    assert installed.output_of("force-sync").count("annotated") == 2

    before = set(installed.pods())
    site.edit("cluster.toml", 'every = "30d"', 'every = "31d"')
    installed.follow_guide(until="helm upgrade")
    assert set(installed.pods()) - before

    before = set(installed.pods())
    assert "shop reach the customer API at" in enable_customer_api(installed)
    (pod,) = (pod for name, pod in installed.pods().items() if name not in before)
    # The node has no kube-proxy, so the request goes to the pod instead of the Service.
    url = f"http://{pod['status']['podIP']}:9464/v1/groups/customers/customers"
    request = f'curl -fsS --retry 5 --oauth2-bearer "$(cat http-api-token)" {url}'
    assert '"has_more"' in site.shell.run_block(request)

    installed.follow_guide(until="vault kv metadata delete")
    assert list(installed.remaining) == []
    assert NAMESPACE not in installed.cluster.kubectl("get", "namespaces").stdout
    (preview,) = blocks("uninstall.md", "Preview the removal")
    assert "state in rotator/main" in site.shell.run_block(
        f"export OPENROUTER_MANAGEMENT_KEY={site.sandbox.management_key}\n{preview}"
    )
