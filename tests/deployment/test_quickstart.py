"""The quickstart with Vault: its commands lead from an empty directory to a first key.

The commands run in their own network namespace, so that port 8200 is free. A simulated OpenRouter
replaces the real one.
"""

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.support.docs.guides import blocks
from tests.support.paths import ROOT
from tests.support.programs import find_program

SCRIPT = """\
set -euo pipefail
ip link set lo up
vault server -dev -dev-root-token-id=root > vault.log 2>&1 &
export VAULT_ADDR=http://127.0.0.1:8200 VAULT_TOKEN=root
(cd {root} && exec {python} -m rotator sandbox --no-vault --openrouter-port 8081 --management-key try-out) > sandbox.log 2>&1 &
# A reader is slower than this script, and types the management key.
for port in 8081 8200; do until (: < /dev/tcp/127.0.0.1/$port) 2> /dev/null; do sleep 0.1; done; done
export OPENROUTER_MANAGEMENT_KEY=try-out
{configure}
{rotate}
vault kv get secret/apps/openrouter
kill %1
"""


def test_the_quickstart_leads_from_an_empty_directory_to_a_first_key(
    vault_binary: Path, tmp_path: Path
) -> None:
    find_program("unshare")
    (install,) = blocks("vault.md", "Install")
    configure, rotate = blocks("vault.md", "Set up rotation")
    here = "rotator init --yes --base-url http://127.0.0.1:8081/api/v1"
    assert "rotator init\n" in configure
    tools, home = tmp_path / "tools", tmp_path / "home"
    tools.mkdir()
    home.mkdir()
    (tools / "vault").symlink_to(vault_binary)
    (tools / "uv").symlink_to(Path(sys.executable).with_name("uv"))
    environment = {
        **os.environ,
        "PATH": f"{tools}:{os.environ['PATH']}",
        "UV_TOOL_DIR": str(tmp_path / "installed"),
        "UV_TOOL_BIN_DIR": str(tools),
    }
    subprocess.run(["bash", "-c", install], check=True, env=environment, cwd=ROOT)
    script = SCRIPT.format(
        root=ROOT,
        python=sys.executable,
        configure=configure.replace("rotator init", here, 1),
        rotate=rotate,
    )
    output = _run_in_namespace(script, home, {**environment, "HOME": str(home)})
    assert "sk-or-v1-" in output  # the key that an application would read
    assert "1 target: 1 ok" in output


def _run_in_namespace(
    script: str, where: Path, environment: Mapping[str, str] | None = None
) -> str:
    """Run a script in its own network namespace, where ports are free; return its output."""
    result = subprocess.run(
        ["unshare", "--net", "--pid", "--fork", "--kill-child", "bash", "-c", script],
        cwd=where,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        timeout=240,
    )
    assert result.returncode == 0, result.stdout
    return result.stdout
