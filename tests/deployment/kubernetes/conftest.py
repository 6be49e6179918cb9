"""The cluster that all Kubernetes tests share."""

import json

import pytest

from tests.deployment.engine import DockerEngine
from tests.deployment.kubernetes.cluster import Cluster
from tests.deployment.node import WAIT_SECONDS
from tests.support.schemas.extract import OPERATORS
from tests.support.stand import eventually


@pytest.fixture(scope="session")
def cluster(docker: DockerEngine) -> Cluster:
    """A cluster with the CRDs of both secrets operators, but without the operators."""
    cluster = Cluster(docker)
    definitions = json.loads(OPERATORS.read_bytes())["definitions"]
    cluster.kubectl("create", "--filename=-", stdin="\n".join(map(json.dumps, definitions)))
    # The command fails instead of waiting while a definition has no conditions yet.
    wait = ("kubectl", "wait", "--for=condition=Established", "crd", "--all")
    eventually(lambda: docker.node.succeeds(*wait), "the definitions are served", WAIT_SECONDS)
    return cluster
