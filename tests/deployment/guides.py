"""Runs the commands of an installation guide, block by block, as somebody would who follows it."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from sandbox.server import Sandbox
from tests.support.paths import EXECUTABLE, ROOT
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer

LOGIN = "](security.md#a-login-for-rotator)"
"""Where a guide says to give the commands of another page."""

BLOCK = re.compile(r"^```sh\n(.*?)^```$", re.DOTALL | re.MULTILINE)


def blocks(page: str, section: str = "", *, root: Path = ROOT) -> list[str]:
    """Return the blocks of commands of a page in `docs/`, or of one of its sections, in their order."""
    text = (root / "docs" / page).read_text(encoding="utf-8")
    if section:
        text = text.partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    before, link, after = text.partition(LOGIN)
    if link:
        login = blocks("security.md", "A login for rotator", root=root)[0]
        return [*BLOCK.findall(before), login, *BLOCK.findall(after)]
    return BLOCK.findall(text)


def on_a_hardened_server(block: str) -> str:
    """Return a block as it is given where root's new files are closed to others; it must leave that so."""
    return f"umask 027\n{block}\ntest $(umask) = 0027"


def advice(told: str) -> str:
    """Return the command that a message says to type."""
    (command,) = re.findall(r"administrator, run `(.+?)`", " ".join(told.split()))
    return str(command)


def first_hour(folder: Path, vault: VaultServer, sandbox: Sandbox) -> None:
    """Leave in a folder what somebody has there after the first page: a configuration, and a first key in Vault.

    The target is `billing-api`, as in the guides.
    """
    program, tool = EXECUTABLE, find_program("vault")
    init = f"{program} init --yes --base-url {sandbox.openrouter_url} secret/apps/billing"
    rename = """sed -i 's/^name = "billing"/name = "billing-api"/' config.toml"""
    environment = {
        "PATH": f"{tool.parent}:{os.environ['PATH']}",
        "HOME": str(folder),
        "ROTATOR_CONFIG": "config.toml",
        "VAULT_ADDR": vault.address,
        "VAULT_TOKEN": vault.root_token,
        "OPENROUTER_MANAGEMENT_KEY": sandbox.management_key,
    }
    for command in (
        "vault secrets enable -path=rotator kv-v2",
        init,
        rename,
        f"{program} run --once",
    ):
        subprocess.run(["bash", "-c", command], check=True, cwd=folder, env=environment)
    (folder / "management-key").write_text(sandbox.management_key, encoding="utf-8")


def programs_beside(environment: Mapping[str, str], *folders: Path) -> dict[str, str]:
    """Return an environment that finds programs in some folders before all others."""
    path = ":".join(str(folder) for folder in folders)
    return {**environment, "PATH": f"{path}:{environment['PATH']}"}


@dataclass(frozen=True, slots=True)
class Follower:
    """Somebody at a shell who follows a guide.

    Attributes:
        folder: where the commands are given.
        environment: the shell's.
    """

    folder: Path
    environment: Mapping[str, str]

    def do(self, block: str) -> str:
        """Give the commands of a block; return all that they wrote, and fail where one fails.

        What a block exports is there in the next ones, as in one shell.
        """
        exports = self.folder.parent / "exports"
        exports.touch()
        given = f". {exports}\n{on_a_hardened_server(block)}\nexport -p > {exports}"
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", given],
            check=False,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=self.folder,
            env=dict(self.environment),
        )
        assert done.returncode == 0, f"{block}\n{done.stdout}"
        return done.stdout

    def do_all(self, given: Iterator[str], until: str) -> dict[str, str]:
        """Give the next blocks up to the first that has a text in it, and that one too.

        Returns what each wrote, by the block.
        """
        written = {}
        for block in given:
            written[block] = self.do(block)
            if until in block:
                return written
        raise AssertionError(f"the guide has no {until!r} where it is expected")
