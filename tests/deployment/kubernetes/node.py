"""Run a Deployment's pods with `podman kube play`, from the template that the API server stores.

This module supplies what a kubelet would: the files of the ConfigMap and the Secret, and a service
account token from the TokenRequest API. All pods share the host's network, so each listens on its
own loopback address. Apart from that, the template only loses its ports and probes.
"""

from __future__ import annotations

import copy
import json
import sys
import urllib.error
import urllib.request
from base64 import b64decode
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

import yaml

from tests.deployment import containers
from tests.support.servers.kubernetes_server import KubernetesServer

NAMESPACE = "rotator"
ALL_INTERFACES = "0.0.0.0"  # noqa: S104 - the address in the sample's [http] table

KUBECTL = """\
#!{python}
import os, subprocess, sys
# The cluster has no node, so commands that need one go to the pods that podman runs.
words = sys.argv[1:]
if words[:1] == ["--namespace"]:
    verb = words[2]
    if verb == "exec":
        inside = words[words.index("--") + 1:]
        options = ["--interactive"] if "--stdin" in words else []
        os.execvp("docker", ["docker", "exec", *options, "{first}", *inside])
    if verb == "logs":
        os.execvp("docker", ["docker", "logs", "{first}"])
    if verb == "delete" and "deployment" in " ".join(words):
        subprocess.run(["docker", "stop", "--time=60", *{containers}], check=True, stdout=subprocess.DEVNULL)
if words[:1] == ["delete"]:
    words.append("--wait=false")  # no controller would finalize the namespace
os.execv("{kubectl}", ["kubectl", *words])
"""


class Node:
    """A substitute for the cluster's nodes. As a context manager, it removes all pods on exit.

    Args:
        cluster: the API server.
        folder: the directory to create for the pods' files.
        addresses: a loopback address for each pod.
    """

    def __init__(self, cluster: KubernetesServer, folder: Path, addresses: Sequence[str]) -> None:
        self._cluster = cluster
        self._folder = folder
        self._manifests: list[Path] = []
        self.addresses = tuple(addresses)
        self.pods = tuple(f"rotator-{address.rpartition('.')[2]}" for address in addresses)
        folder.mkdir()

    def container(self, number: int) -> str:
        """Return the name of a pod's container."""
        return f"{self.pods[number]}-rotator"

    def write_kubectl(self, folder: Path) -> None:
        """Write a `kubectl` wrapper that redirects commands that need a node to these pods."""
        program = folder / "kubectl"
        program.write_text(
            KUBECTL.format(
                python=sys.executable,
                first=self.container(0),
                containers=[self.container(number) for number in range(len(self.pods))],
                kubectl=self._cluster.programs / "kubectl",
            ),
            encoding="utf-8",
        )
        program.chmod(0o755)

    def template(self) -> dict[str, Any]:
        """Return the pod template that the API server stores."""
        template = self._get("deployment", "rotator")["spec"]["template"]
        assert isinstance(template, dict)
        return template

    def run_pods(self) -> None:
        """Start every pod."""
        template = self.template()
        for number in range(len(self.pods)):
            self._run(number, template)

    def replace(self, number: int) -> None:
        """Stop a pod gracefully as the kubelet does, and start one from the current template."""
        template = self.template()
        grace = template["spec"]["terminationGracePeriodSeconds"]
        # `kube play --replace` would kill the pod immediately.
        containers.run_program(containers.podman("stop", f"--time={grace}", self.container(number)))
        self._run(number, template)

    def token(self, audience: str = "vault", account: str = "rotator") -> str:
        """Return a token for a service account and an audience, issued by the API server."""
        arguments = ("create", "token", account, "--namespace", NAMESPACE, "--audience", audience)
        return self._cluster.kubectl(*arguments).stdout.strip()

    def kill(self, number: int) -> None:
        """Kill a pod's container, as the out-of-memory killer would."""
        containers.run_program(containers.podman("kill", "--signal=KILL", self.container(number)))

    def exec_in_pod(self, number: int, *command: str) -> str:
        """Run a command in a pod, and return its standard output."""
        return containers.run_program(
            containers.podman("exec", self.container(number), *command)
        ).stdout

    def logs(self, number: int) -> str:
        """Return a pod's logs."""
        result = containers.run_program(containers.podman("logs", self.container(number)))
        return result.stdout + result.stderr

    def probe(self, number: int, probe: str) -> int:
        """Send one of the template's probes, and return the status, or 0 without a response."""
        container = self.template()["spec"]["containers"][0]
        (port,) = container["ports"]
        http_get = container[probe]["httpGet"]
        assert http_get["port"] == port["name"]
        url = f"http://{self.addresses[number]}:{port['containerPort']}{http_get['path']}"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(url, timeout=container[probe]["timeoutSeconds"]) as response:
                return int(response.status)
        except urllib.error.HTTPError as error:
            with error:
                return error.code
        except OSError:
            return 0

    def close(self) -> None:
        """Remove all pods and their volumes."""
        while self._manifests:
            file = self._manifests.pop()
            containers.run_program(containers.podman("kube", "down", str(file)), check=False)
        for pod in self.pods:
            containers.run_program(
                containers.podman("volume", "rm", "--force", f"config-{pod}"), check=False
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _get(self, kind: str, name: str) -> dict[str, Any]:
        arguments = ("get", kind, name, "--namespace", NAMESPACE, "--output", "json")
        resource = json.loads(self._cluster.kubectl(*arguments).stdout)
        assert isinstance(resource, dict)
        return resource

    def _run(self, number: int, template: dict[str, Any]) -> None:
        pod = self.pods[number]
        spec = copy.deepcopy(template["spec"])
        (container,) = spec["containers"]
        del container["ports"]  # podman would publish them, which is pointless on the host network
        for probe in ("livenessProbe", "readinessProbe"):
            del container[probe]  # podman would need curl in the image; `probe` sends them
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        config = self._get("configmap", volumes["config"]["configMap"]["name"])["data"]
        volumes["config"]["configMap"]["name"] = f"config-{pod}"
        config["config.toml"] = config["config.toml"].replace(
            ALL_INTERFACES, self.addresses[number]
        )
        (source,) = volumes["vault-token"].pop("projected")["sources"]
        token_request = source["serviceAccountToken"]
        files = {token_request["path"]: self.token(token_request["audience"])}
        volumes["vault-token"]["hostPath"] = self._directory(f"token-{pod}", files)
        if "secret" in volumes:
            secret = self._get("secret", volumes["secret"].pop("secret")["secretName"])["data"]
            files = {key: b64decode(value).decode() for key, value in secret.items()}
            volumes["secret"]["hostPath"] = self._directory(f"secret-{pod}", files)
        documents = [
            {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": f"config-{pod}"}, "data": config},
            {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": pod}, "spec": spec},
        ]  # fmt: skip
        file = self._folder / f"{pod}.yaml"
        file.write_text(yaml.safe_dump_all(documents), encoding="utf-8")
        self._manifests.append(file)
        play = ("kube", "play", "--replace", "--network=host", str(file))
        containers.run_program(containers.podman(*play))

    def _directory(self, name: str, files: Mapping[str, str]) -> dict[str, str]:
        """Write files to a directory, and return the `hostPath` of a volume for it."""
        folder = self._folder / name
        folder.mkdir(exist_ok=True)
        for file, text in files.items():
            (folder / file).write_text(text, encoding="utf-8")
        return {"path": str(folder), "type": "Directory"}
