"""Migration from the first release's kustomize files to the chart, while the key is in use."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from rotator.sandbox.consumers import ConsumerFleet, ConsumerTarget, Report
from tests.compatibility.history import unpack
from tests.deployment import containers
from tests.deployment.guides import blocks
from tests.deployment.kubernetes.conftest import (
    MIGRATION_SECTION,
    ClusterInstallation,
    prepare_installation,
)
from tests.deployment.kubernetes.node import NAMESPACE
from tests.support.servers.kubernetes_server import KubernetesServer

OVERLAY = "deploy/kubernetes/overlays/prod"
APPLICATION = ConsumerTarget("billing-api", "secret", "apps/billing", "OPENROUTER_API_KEY")
RELEASE_1_DAEMON = """
[daemon]
heartbeat = "1s"
lease = "3s"
adopt_over = "0s"
"""
OPERATOR_KINDS = {"ServiceMonitor": "servicemonitors", "PrometheusRule": "prometheusrules"}
SETTINGS = "--set secret=rotator-files,serviceMonitor.enabled=true,prometheusRule.enabled=true"
"""The options that the guide tells a user with this setup to add."""

SELECTOR = "--selector=app.kubernetes.io/name=rotator"


@dataclass(frozen=True, slots=True)
class Migration:
    """An installation of the first release that was migrated to the chart.

    Attributes:
        now: the migrated installation.
        before: the target in the first release's last `status --json`.
        after: the same from this version, right after the migration.
        seen: the application's report, from before the migration until after it.
    """

    installation: ClusterInstallation
    before: dict[str, Any]
    after: dict[str, Any]
    consumer_report: Report


def status(installed: ClusterInstallation) -> dict[str, Any]:
    """Return the status of the only target, as `status --json` prints it in a pod."""
    (target,) = json.loads(installed.node.exec_in_pod(0, "rotator", "status", "--json"))["targets"]
    assert isinstance(target, dict)
    return target


def install_prometheus_crds(cluster: KubernetesServer) -> None:
    """Install CRDs for the Prometheus operator's kinds, with a schema that accepts any content."""
    schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    for kind, plural in OPERATOR_KINDS.items():
        group = "monitoring.coreos.com"
        names = {"kind": kind, "plural": plural, "singular": kind.lower()}
        spec = {"group": group, "scope": "Namespaced", "names": names, "versions": [version]}
        definition = {
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": f"{plural}.{group}"}, "spec": spec,
        }  # fmt: skip
        cluster.kubectl("create", "-f", "-", stdin=json.dumps(definition))
    cluster.kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=60s")


@pytest.fixture(scope="module")
def migration(
    kubectl: Path, engine: None, context: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Migration]:
    """Follow the first release's guide, and then the current guide's migration section."""
    workdir = tmp_path_factory.mktemp("move")
    checkout = unpack(1, workdir)
    given = blocks("install-kubernetes.md", root=checkout)
    with (
        KubernetesServer(kubectl.parent) as cluster,
        prepare_installation(cluster, workdir, checkout, given, ["127.0.0.4"]) as installation,
    ):
        install_prometheus_crds(cluster)
        installation.follow_guide(until="cp -r deploy/kubernetes/overlays/example")
        installation.insert_addresses(f"{OVERLAY}/config.toml", RELEASE_1_DAEMON)
        installation.edit(f"{OVERLAY}/config.toml", ("# ca_cert", "ca_cert"))
        (checkout / OVERLAY / "ca.pem").write_text(cluster.ca_cert, encoding="utf-8")
        installation.edit(
            f"{OVERLAY}/kustomization.yaml",
            ("# components:", "components:"),
            ("#   - ../../components/servicemonitor", "  - ../../components/servicemonitor"),
            ("#   - ../../components/prometheusrule", "  - ../../components/prometheusrule"),
            ("      - config.toml", "      - config.toml\n      - ca.pem"),
        )
        # The first release's own guide does not work with a strict umask.
        containers.run_program(["chmod", "-R", "a+rX", str(checkout / OVERLAY)])
        installation.follow_guide(until="kubectl apply")
        installation.node.run_pods()
        installation.follow_guide(until="rotator rotate billing-api")
        cluster.kubectl("create", "secret", "generic", "mine", "--namespace", NAMESPACE)
        before = status(installation)

        # Simulate `git pull`: every file is replaced, except for the user's own overlay.
        overlay = shutil.move(checkout / OVERLAY, workdir / "overlay")
        shutil.rmtree(checkout)
        containers.copy_of_context(checkout, context)
        shutil.copytree(overlay, checkout / OVERLAY)
        today = [*blocks("install-kubernetes.md")[:1], *blocks(*MIGRATION_SECTION)]
        installation.remaining = iter(
            block.replace("helm install", f"helm install {SETTINGS}") for block in today
        )
        with ConsumerFleet(
            [APPLICATION],
            openrouter_url=installation.sandbox.openrouter_url,
            vault_url=installation.vault.address,
            vault_token=installation.vault.root_token,
        ) as application:
            installation.follow_guide(until="check --offline")
            installation.edit("config.toml", ("/etc/rotator/ca.pem", "/run/secrets/rotator/ca.pem"))
            installation.follow_guide(until="helm install")
            installation.node.run_pods()
            installation.follow_guide(until="rotator check")
            after = status(installation)
        assert list(installation.remaining) == []
        yield Migration(installation, before, after, application.report())


@pytest.mark.full
def test_no_call_of_the_application_fails(migration: Migration) -> None:
    assert migration.consumer_report.failures == ()
    assert migration.consumer_report.counts_for(APPLICATION.name)[0] > 0


@pytest.mark.full
def test_the_new_pod_continues_with_the_keys_of_the_old_pod(migration: Migration) -> None:
    assert migration.before["retiring"], (
        "the first release has rotated, and the old key still works"
    )
    assert migration.after["served"]["hash"] == migration.before["served"]["hash"]
    hashes = [
        [key["hash"] for key in target_status["retiring"]]
        for target_status in (migration.before, migration.after)
    ]
    assert hashes[0] == hashes[1]


@pytest.mark.full
def test_the_new_pod_can_rotate_with_the_vault_role_of_the_first_release(
    migration: Migration,
) -> None:
    before = migration.installation.served()
    migration.installation.node.exec_in_pod(0, "rotator", "rotate", "billing-api")
    assert migration.installation.served() != before


@pytest.mark.full
def test_helm_manages_all_of_rotator_s_objects_and_unrelated_objects_remain(
    migration: Migration,
) -> None:
    cluster = migration.installation.cluster
    kinds = cluster.kubectl("api-resources", "--namespaced", "--verbs=list", "--output=name")
    words = ("get", ",".join(kinds.stdout.split()), "--namespace", NAMESPACE, "--output=json")
    resources = json.loads(cluster.kubectl(*words, SELECTOR).stdout)["items"]
    assert {manifest["kind"] for manifest in resources} >= {
        "Deployment",
        "ConfigMap",
        *OPERATOR_KINDS,
    }
    for document in resources:
        owner = document["metadata"]["labels"].get("app.kubernetes.io/managed-by")
        assert owner == "Helm", f"{document['kind']} {document['metadata']['name']}"
    cluster.kubectl("get", "secret", "mine", "--namespace", NAMESPACE)
