"""From the first release's kustomize files to the chart, as the guide says it, while an application uses its key."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from sandbox.consumers import ConsumerFleet, ConsumerTarget, Report
from tests.compatibility.history import unpack
from tests.deployment import containers
from tests.deployment.guides import blocks
from tests.deployment.kubernetes.conftest import MOVE, Installed, reader
from tests.deployment.kubernetes.node import NAMESPACE
from tests.support.servers.kubernetes_server import KubernetesServer

OVERLAY = "deploy/kubernetes/overlays/prod"
APPLICATION = ConsumerTarget("billing-api", "secret", "apps/billing", "OPENROUTER_API_KEY")
OF_RELEASE_1 = """
[daemon]
heartbeat = "1s"
lease = "3s"
adopt_over = "0s"
"""
OF_THE_OPERATOR = {"ServiceMonitor": "servicemonitors", "PrometheusRule": "prometheusrules"}
SETTINGS = "--set secret=rotator-files,serviceMonitor.enabled=true,prometheusRule.enabled=true"
"""What the guide tells this reader to add."""

LABELLED = "--selector=app.kubernetes.io/name=rotator"


@dataclass(frozen=True, slots=True)
class Moved:
    """An installation of the first release that now runs by the chart.

    Attributes:
        now: what there is.
        before: the target, as the first release's `status --json` showed it last.
        after: the same from today's, right after the move.
        seen: what the application saw from before the move until after it.
    """

    now: Installed
    before: dict[str, Any]
    after: dict[str, Any]
    seen: Report


def status(installed: Installed) -> dict[str, Any]:
    """The one target, as a pod shows it."""
    (target,) = json.loads(installed.node.inside(0, "rotator", "status", "--json"))["targets"]
    assert isinstance(target, dict)
    return target


def know_the_operator(cluster: KubernetesServer) -> None:
    """Let the API server take the objects of the Prometheus operator, whatever is in them."""
    schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    for kind, plural in OF_THE_OPERATOR.items():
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
def moved(
    kubectl: Path, engine: None, context: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Moved]:
    """Follow the first release's own guide, then today's section."""
    home = tmp_path_factory.mktemp("move")
    checkout = unpack(1, home)
    given = blocks("install-kubernetes.md", root=checkout)
    with (
        KubernetesServer(kubectl.parent) as cluster,
        reader(cluster, home, checkout, given, ["127.0.0.4"]) as it,
    ):
        know_the_operator(cluster)
        it.go_on(until="cp -r deploy/kubernetes/overlays/example")
        it.put_in_addresses(f"{OVERLAY}/config.toml", OF_RELEASE_1)
        it.edit(f"{OVERLAY}/config.toml", ("# ca_cert", "ca_cert"))
        (checkout / OVERLAY / "ca.pem").write_text(cluster.ca_cert, encoding="utf-8")
        it.edit(
            f"{OVERLAY}/kustomization.yaml",
            ("# components:", "components:"),
            ("#   - ../../components/servicemonitor", "  - ../../components/servicemonitor"),
            ("#   - ../../components/prometheusrule", "  - ../../components/prometheusrule"),
            ("      - config.toml", "      - config.toml\n      - ca.pem"),
        )
        # The first release's own guide does not work with a strict umask.
        containers.ran(["chmod", "-R", "a+rX", str(checkout / OVERLAY)])
        it.go_on(until="kubectl apply")
        it.node.run_pods()
        it.go_on(until="rotator rotate billing-api")
        cluster.kubectl("create", "secret", "generic", "mine", "--namespace", NAMESPACE)
        before = status(it)

        # What a pull does: all files are today's, but the overlay is the reader's own.
        overlay = shutil.move(checkout / OVERLAY, home / "overlay")
        shutil.rmtree(checkout)
        containers.copy_of_context(checkout, context)
        shutil.copytree(overlay, checkout / OVERLAY)
        today = [*blocks("install-kubernetes.md")[:1], *blocks(*MOVE)]
        it.rest = iter(each.replace("helm install", f"helm install {SETTINGS}") for each in today)
        with ConsumerFleet(
            [APPLICATION],
            openrouter_url=it.sandbox.openrouter_url,
            vault_url=it.vault.address,
            vault_token=it.vault.root_token,
        ) as application:
            it.go_on(until="check --offline")
            it.edit("config.toml", ("/etc/rotator/ca.pem", "/run/secrets/rotator/ca.pem"))
            it.go_on(until="helm install")
            it.node.run_pods()
            it.go_on(until="rotator check")
            after = status(it)
        assert list(it.rest) == []
        yield Moved(it, before, after, application.report())


def test_the_application_is_never_refused(moved: Moved) -> None:
    assert moved.seen.failures == ()
    assert moved.seen.of(APPLICATION.name)[0] > 0


def test_the_new_pod_goes_on_with_the_keys_of_the_old_one(moved: Moved) -> None:
    assert moved.before["retiring"], "the first release has rotated, and the old key still works"
    assert moved.after["served"]["hash"] == moved.before["served"]["hash"]
    hashes = [[each["hash"] for each in seen["retiring"]] for seen in (moved.before, moved.after)]
    assert hashes[0] == hashes[1]


def test_it_can_rotate_by_the_role_that_the_first_release_had(moved: Moved) -> None:
    before = moved.now.served()
    moved.now.node.inside(0, "rotator", "rotate", "billing-api")
    assert moved.now.served() != before


def test_only_objects_of_the_chart_are_left_and_what_is_not_rotator_s(moved: Moved) -> None:
    cluster = moved.now.cluster
    kinds = cluster.kubectl("api-resources", "--namespaced", "--verbs=list", "--output=name")
    words = ("get", ",".join(kinds.stdout.split()), "--namespace", NAMESPACE, "--output=json")
    found = json.loads(cluster.kubectl(*words, LABELLED).stdout)["items"]
    assert {each["kind"] for each in found} >= {"Deployment", "ConfigMap", *OF_THE_OPERATOR}
    for each in found:
        owner = each["metadata"]["labels"].get("app.kubernetes.io/managed-by")
        assert owner == "Helm", f"{each['kind']} {each['metadata']['name']}"
    cluster.kubectl("get", "secret", "mine", "--namespace", NAMESPACE)
