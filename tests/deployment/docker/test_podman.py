"""The image also runs under Podman, which the container guide offers."""

from pathlib import Path

import pytest

from rotator.sandbox.server import Sandbox
from tests.deployment.engine import HARDENED
from tests.deployment.node import Node
from tests.support.stand import ShiftedClock, Stand

# Podman's default limits need CAP_SYS_RESOURCE and a cgroup controller.
NO_LIMITS = ("--ulimit=host", "--pids-limit=0")
# Podman would prefer a crun that the machine happens to have to the node's own runtime.
PODMAN = ("podman", "--runtime=runc")


@pytest.mark.full
def test_the_image_creates_a_first_key_under_podman(image: str, node: Node, tmp_path: Path) -> None:
    node.run(*PODMAN, "pull", f"docker-daemon:{image}")
    with node.network(), Sandbox() as sandbox:
        stand = Stand(tmp_path, sandbox, ShiftedClock())
        stand.write(audit="-").chmod(0o644)
        result = node.run(
            *(*PODMAN, "run", "--rm", "--network=host", *HARDENED, *NO_LIMITS),
            *(f"--env={name}={value}" for name, value in stand.environment.items()),
            *(f"--volume={stand.path}:/etc/rotator/config.toml:ro", image, "run", "--once"),
        )
        assert list(stand.issued()) == [stand.served()]
    assert '"event":"secret.publish"' in result.stdout
