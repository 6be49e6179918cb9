"""Docker's engine on a test node, and the images that the tests need there.

No registry is reachable, so a Debian with the same Python replaces the published base image. It
has the locked wheels in place of a package index, and trusts the node's certificate authority.
"""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

from tests.deployment.downloads import BASE_IMAGE, BASE_SYSTEM, WHEELS
from tests.deployment.node import CA_CERT, WAIT_SECONDS, Node
from tests.support.paths import ROOT
from tests.support.programs import find_program

IMAGE = "localhost/openrouter-rotator:test"
IDLE_IMAGE = "localhost/idle:1"
"""An image whose only program waits for a signal."""

HARDENED = ("--read-only", "--cap-drop=ALL", "--security-opt=no-new-privileges")

_CONTEXT = (
    "requirements",
    "rotator",
    "docs",
    "examples",
    "config.example.toml",
    "pyproject.toml",
    "README.md",
    "LICENSE",
    "deploy",
    ".dockerignore",
)
_BASE_DOCKERFILE = """\
FROM localhost/debian
COPY . /opt/test
ENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/opt/test SSL_CERT_FILE=/opt/test/ca.crt
"""


def copy_of_context(folder: Path, source_folder: Path = ROOT) -> Path:
    """Copy the image's build context to `folder`, without bytecode caches."""
    ignored = shutil.ignore_patterns("__pycache__")
    folder.mkdir(exist_ok=True)
    for name in _CONTEXT:
        source = source_folder / name
        if source.is_dir():
            shutil.copytree(source, folder / name, ignore=ignored)
        else:
            shutil.copy(source, folder / name)
    return folder


class DockerEngine:
    """dockerd with its command line and Compose. It runs until the node ends."""

    def __init__(self, node: Node) -> None:
        self.node = node
        plugins = "/usr/libexec/docker/cli-plugins"
        node.run("mkdir", plugins)
        node.run("ln", "--symbolic", find_program("docker-compose"), plugins)
        self._start()
        entrypoint = 'ENTRYPOINT ["/catatonit", "-P"]'
        script = f"tar -c -C /usr/bin catatonit | docker import -c '{entrypoint}' - {IDLE_IMAGE}"
        node.run("sh", "-ec", script)

    def _start(self) -> None:
        # By default, dockerd asks for a lower OOM score, which needs CAP_SYS_RESOURCE.
        self._daemon = self.node.spawn("dockerd", "--oom-score-adjust=0")
        self._daemon.wait_until(lambda: self.node.succeeds("docker", "version"), "Docker's API")

    def restart(self) -> None:
        """Stop the engine and its containers as at a reboot, and start the engine again."""
        self.node.run("sh", "-c", 'kill "$(cat /run/docker.pid)"')
        self._daemon.process.wait(WAIT_SECONDS)
        self._start()

    def run(self, *arguments: str | Path, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run the `docker` command, with the options of `Node.run`."""
        return self.node.run("docker", *arguments, **options)

    def inspect(self, name: str) -> dict[str, Any]:
        (description,) = json.loads(self.run("inspect", name).stdout)
        return description

    def remove_containers(self) -> None:
        if containers := self.run("ps", "--all", "--quiet").stdout.split():
            self.run("rm", "--force", *containers)

    def add_base_image(self) -> None:
        self.run("import", BASE_SYSTEM.find() / "root.tar", "localhost/debian")
        self.node.run("cp", "--recursive", WHEELS.find(), "/run/base")
        self.node.run("install", "--mode=644", CA_CERT, "/run/base")
        self.run("build", "--tag", BASE_IMAGE, "--file=-", "/run/base", stdin=_BASE_DOCKERFILE)

    def build(self, context: Path, name: str = IMAGE, *options: str) -> None:
        """Build rotator's image. Later builds, such as the guides', reuse its layers."""
        self.run("build", *options, "--file", "deploy/Dockerfile", "--tag", name, ".", cwd=context)
