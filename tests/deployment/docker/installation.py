"""rotator in a container on Docker's engine, installed by following the guide."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.deployment.engine import DockerEngine
from tests.deployment.node import WAIT_SECONDS
from tests.deployment.site import Site, open_site
from tests.support.daemon.http_server import http_get
from tests.support.docs.guides import block_with, blocks
from tests.support.stand import eventually

GUIDE = "install-container.md"
PUBLISHED_PORT = 9464


@dataclass(frozen=True, slots=True)
class ContainerInstallation:
    """An installation by the guide. `remaining` has the blocks that have not been run yet."""

    docker: DockerEngine
    site: Site
    remaining: Iterator[str]

    def follow_guide(self, until: str) -> str:
        """Run the blocks up to the first that contains `until`, and return that one's output."""
        *_, output = self.site.shell.run_until(self.remaining, until).values()
        return output

    def start_daemon(self) -> None:
        self.follow_guide(until="docker run --detach")
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        eventually(
            lambda: http_get(PUBLISHED_PORT, "/readyz")[0] == 200, "it is ready", WAIT_SECONDS
        )

    def log(self) -> str:
        result = self.docker.run("logs", "rotator")
        return result.stdout + result.stderr

    def reload(self, block: str = block_with(GUIDE, "check --offline")) -> None:
        """Change the configuration, run a block that reloads it, and wait for the daemon."""
        reloads = self.log().count("configuration reloaded")
        self.site.edit("rotator-home/config.toml", 'every = "', 'every = "1')
        self.site.shell.run_block(block)
        eventually(
            lambda: self.log().count("configuration reloaded") > reloads, "the reload", WAIT_SECONDS
        )


@contextmanager
def prepare_installation(
    docker: DockerEngine, context: Path, home: Path
) -> Iterator[ContainerInstallation]:
    """Yield an installation at the start of the guide, and remove its container afterwards."""
    # The guide tells the reader to change the address from which Vault accepts the login.
    (network,) = docker.inspect("bridge")["IPAM"]["Config"]
    remaining = (
        block.replace("address=127.0.0.1/32", f"address={network['Subnet']}")
        for block in blocks(GUIDE)
        if "docker compose" not in block  # test_compose.py runs those
    )
    with open_site(docker.node, context, home) as site:
        try:
            yield ContainerInstallation(docker, site, remaining)
        finally:
            # pytest shows this if the test has failed.
            print(docker.run("logs", "rotator", check=False).stderr)
            docker.remove_containers()
