"""After one `rotator add`, a Compose application gets a working key after every change of key."""

from __future__ import annotations

import hashlib
import os
import shlex
import subprocess
import sys
import tarfile
import uuid
from pathlib import Path

import pytest

from rotator.secret import API_KEY_PATTERN
from tests.deployment import containers
from tests.support.paths import EXECUTABLE
from tests.support.programs import find_program

COMPOSE_FILE = """\
x-podman:
  in_pod: false
services:
  app:
    image: localhost/{name}
    container_name: {name}
    command: ["/catatonit", "-P"]
    network_mode: none
    environment:
      - OPENROUTER_API_KEY=${{OPENROUTER_API_KEY}}
"""


def write_wrapper(file: Path, program: Path) -> None:
    """Write a script that runs a container program with the settings that work in tests."""
    command = shlex.join([*containers.IN_NAMESPACE, str(program)])
    file.write_text(f'#!/bin/sh\nCONTAINERS_CONF={containers.settings()} exec {command} "$@"\n')
    file.chmod(0o755)


@pytest.mark.full
def test_a_container_has_a_working_key_after_a_rotation_a_rollback_and_a_leak(embedded, tmp_path):
    name, app, tools = f"rotator-test-{uuid.uuid4().hex}", tmp_path / "billing", tmp_path / "bin"
    app.mkdir()
    tools.mkdir()
    write_wrapper(tools / "engine", find_program("podman"))
    write_wrapper(tools / "docker-compose", Path(sys.executable).with_name("podman-compose"))
    sandbox, original = embedded.sandbox, embedded.make_key()
    (app / ".env").write_text(f"OPENROUTER_API_KEY={original}\n")
    (app / "compose.yaml").write_text(COMPOSE_FILE.format(name=name))
    with tarfile.open(tmp_path / "image.tar", "w", dereference=True) as image:
        image.add(find_program("catatonit"), "catatonit")  # a static program that only waits

    def run(*command, given=None, cwd="/", path=os.environ["PATH"]):
        environment = {
            "HOME": str(tmp_path),
            "PATH": path,
            "OPENROUTER_MANAGEMENT_KEY": sandbox.management_key,
        }
        result = subprocess.run(
            command,
            input=given,
            cwd=cwd,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def read_working_key():
        pid = run(tools / "engine", "inspect", "--format", "{{.State.Pid}}", name).strip()
        (key,) = API_KEY_PATTERN.findall(Path(f"/proc/{pid}/environ").read_text())
        assert sandbox.account.works(hashlib.sha256(key.encode()).hexdigest())
        return key

    run(tools / "engine", "import", tmp_path / "image.tar", f"localhost/{name}")
    try:
        run(tools / "docker-compose", "up", "-d", cwd=app)
        # Only this command runs in the application's directory, and has the tools on its PATH.
        run(
            *(EXECUTABLE, "add", ".env", "--restart", "docker-compose up -d", "--yes"),
            *("--base-url", sandbox.openrouter_url),
            cwd=app,
            path=f"{tools}:{os.environ['PATH']}",
        )
        run(EXECUTABLE, "rotate", "billing")
        assert read_working_key() != original
        run(EXECUTABLE, "rollback", "billing")
        assert read_working_key() == original
        run(EXECUTABLE, "leaked", "--yes", given=original)
        assert read_working_key() != original
        assert not embedded.works(original)
    finally:
        run(tools / "engine", "rmi", "--force", f"localhost/{name}")
