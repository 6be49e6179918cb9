"""rotator in a cluster, installed by following the guide."""

import json
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Self

from tests.deployment.kubernetes.cluster import Cluster
from tests.deployment.node import WAIT_SECONDS
from tests.deployment.site import Site, open_site
from tests.support.docs.guides import blocks

GUIDE = "install-kubernetes.md"
NAMESPACE = "rotator"


class LogCollector:
    """Keeps the logs of rotator's pods open, because the kubelet deletes them with the pod."""

    def __init__(self, cluster: Cluster) -> None:
        self._folder = Path(f"/proc/{cluster.node.pid}/root/var/log/pods")
        self._files: dict[Path, IO[str]] = {}
        self._earlier = set(self._folder.glob(f"{NAMESPACE}_*"))
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._open_new_files, daemon=True)

    def _open_new_files(self) -> None:
        while not self._stop.wait(0.2):
            with suppress(FileNotFoundError):
                for pod in set(self._folder.glob(f"{NAMESPACE}_*")) - self._earlier:
                    for path in set(pod.glob("*/*.log")) - set(self._files):
                        self._files[path] = path.open(encoding="utf-8")

    def read(self) -> list[str]:
        """Return the output of each container so far."""
        logs = []
        for file in list(self._files.values()):
            file.seek(0)
            # A line has a time, the stream, a tag and the text. The tag P marks a partial text.
            records = (line.split(" ", 3) for line in file if line.endswith("\n"))
            logs.append("".join(text[:-1] if tag == "P" else text for _, _, tag, text in records))
        return logs

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        print(*self.read(), sep="\n")  # pytest shows this if the test has failed
        for file in self._files.values():
            file.close()


@dataclass(slots=True)
class ClusterInstallation:
    """An installation into a cluster by the guide, and its progress so far.

    Attributes:
        remaining: the blocks that have not been run yet.
        outputs: the output of each block that has been run.
    """

    cluster: Cluster
    site: Site
    logs: LogCollector
    remaining: Iterator[str] = field(default_factory=lambda: iter(blocks(GUIDE)))
    outputs: dict[str, str] = field(default_factory=dict)

    def follow_guide(self, until: str) -> None:
        """Run the next blocks, up to and including the first that contains `until`."""
        self.outputs |= self.site.shell.run_until(self.remaining, until)

    def output_of(self, part: str) -> str:
        """Return the output of the block that contains `part`."""
        (output,) = (text for block, text in self.outputs.items() if part in block)
        return output

    def kubectl(self, *arguments: str) -> str:
        """Run kubectl in rotator's namespace, and return its standard output."""
        return self.cluster.kubectl("--namespace", NAMESPACE, *arguments).stdout

    def get(self, *arguments: str) -> dict[str, Any]:
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def pods(self) -> dict[str, dict[str, Any]]:
        """Return all pods by name, including those that are being deleted."""
        return {pod["metadata"]["name"]: pod for pod in self.get("pods")["items"]}

    def rotator(self, *arguments: str) -> str:
        """Run a command in a pod, and return its standard output."""
        return self.kubectl("exec", "deployment/rotator", "--", "rotator", *arguments)


@contextmanager
def prepare_installation(
    cluster: Cluster, context: Path, home: Path
) -> Iterator[ClusterInstallation]:
    """Yield an installation at the start of the guide, and remove it from the cluster afterwards."""
    with ExitStack() as stack:
        site = stack.enter_context(open_site(cluster.node, context, home))
        stack.callback(_remove_objects, cluster)
        yield ClusterInstallation(cluster, site, stack.enter_context(LogCollector(cluster)))


def _remove_objects(cluster: Cluster) -> None:
    cluster.kubectl("uncordon", "node")
    cluster.kubectl(
        *("delete", "--ignore-not-found", "--namespace=kube-system", f"--timeout={WAIT_SECONDS}s"),
        *("serviceaccount/vault-reviewer", "clusterrolebinding/vault-reviewer"),
        *(f"namespace/{NAMESPACE}", "namespace/billing"),
    )
