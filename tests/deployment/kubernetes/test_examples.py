"""The examples for secrets operators, validated by an API server that has the operators' CRDs.

The CRDs are extracts of the published ones: see `tests/support/schemas/extract.py`.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.deployment.kubernetes.cluster import Cluster
from tests.support.paths import ROOT

EXAMPLES = sorted((ROOT / "examples/kubernetes").glob("*.yaml"))


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda path: path.stem)
def test_the_api_server_accepts_each_object_and_the_pods_use_the_operator_s_secret(
    cluster: Cluster, example: Path
) -> None:
    cluster.kubectl("create", "namespace", example.stem)
    words = ("--namespace", example.stem, "--validate=strict", "--output=json", "-f", str(example))
    applied = cluster.kubectl("apply", "--dry-run=server", *words)
    assert applied.stderr == ""
    objects: dict[str, Any] = {
        document["kind"]: document for document in json.loads(applied.stdout)["items"]
    }

    deployment = objects["Deployment"]
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    (used,) = (source["secretRef"]["name"] for source in container["envFrom"])
    if external := objects.get("ExternalSecret"):
        assert external["metadata"]["name"] == used
        assert (
            external["spec"]["secretStoreRef"]["name"] == objects["SecretStore"]["metadata"]["name"]
        )
        assert deployment["metadata"]["annotations"]["reloader.stakater.com/auto"] == "true"
        assert (
            objects["SecretStore"]["spec"]["provider"]["vault"]["caProvider"]["name"] == "vault-ca"
        )
    else:
        secret = objects["VaultStaticSecret"]["spec"]
        assert secret["destination"]["name"] == used
        assert secret["vaultAuthRef"] == objects["VaultAuth"]["metadata"]["name"]
        connection = objects["VaultConnection"]["metadata"]["name"]
        assert objects["VaultAuth"]["spec"]["vaultConnectionRef"] == connection
        restarted = {"kind": "Deployment", "name": deployment["metadata"]["name"]}
        assert secret["rolloutRestartTargets"] == [restarted]
        assert objects["VaultConnection"]["spec"]["caCertSecretRef"] == "vault-ca"
