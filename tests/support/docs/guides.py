"""Run the commands of an installation guide block by block, as a reader would."""

import os
import re
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from rotator.sandbox.server import Sandbox
from tests.support.paths import EXECUTABLE, ROOT
from tests.support.programs import find_program
from tests.support.servers.vault_server import VaultServer

LOGIN = "](security.md#a-login-for-rotator)"
"""The link at which a guide tells the reader to run the commands of another page."""

BLOCK = re.compile(r"^```sh\n(.*?)^```$", re.DOTALL | re.MULTILINE)


def section_of(text: str, title: str) -> str:
    """Return the section of a page that has this title, with its subsections."""
    heading = re.search(rf"^(##+) {re.escape(title)}\n", text, re.MULTILINE)
    assert heading, f"there is no section {title!r}"
    return re.split(rf"(?m)^#{{2,{len(heading[1])}}} ", text[heading.end() :])[0]


def blocks(page: str, section: str = "") -> list[str]:
    """Return the shell blocks of a page in `docs/`, or of one of its sections, in order."""
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    if section:
        text = section_of(text, section)
    before, link, after = text.partition(LOGIN)
    if link:
        login = blocks("security.md", "A login for rotator")[0]
        return [*BLOCK.findall(before), login, *BLOCK.findall(after)]
    return BLOCK.findall(text)


def block_with(page: str, text: str) -> str:
    """Return the only shell block of a page that contains `text`."""
    (block,) = (block for block in blocks(page) if text in block)
    return block


def with_strict_umask(block: str) -> str:
    """Wrap a block so that it runs with umask 027, and fails if it changes the umask."""
    return f"umask 027\n{block}\ntest $(umask) = 0027"


def suggested_command(message: str) -> str:
    """Return the command that an error message tells a Vault administrator to run."""
    (command,) = re.findall(r"administrator, run `(.+?)`", " ".join(message.split()))
    return str(command)


def quickstart(openrouter_url: str, management_key: str) -> str:
    """Return a block that leaves `config.toml`, `management-key`, and a first key in Vault.

    The target is `billing-api`, as in the guides.
    """
    return f"""(
umask 022
export ROTATOR_CONFIG=config.toml OPENROUTER_MANAGEMENT_KEY={management_key}
vault secrets enable -path=rotator kv-v2
rotator init --yes --base-url {openrouter_url} secret/apps/billing
sed -i 's/^name = "billing"/name = "billing-api"/' config.toml
rotator run --once
printf %s "$OPENROUTER_MANAGEMENT_KEY" > management-key
)"""


def run_quickstart(folder: Path, vault: VaultServer, sandbox: Sandbox) -> None:
    """Run `quickstart` in `folder`."""
    environment = {
        "PATH": f"{EXECUTABLE.parent}:{find_program('vault').parent}:{os.environ['PATH']}",
        "HOME": str(folder),
        "VAULT_ADDR": vault.address,
        "VAULT_TOKEN": vault.root_token,
    }
    block = quickstart(sandbox.openrouter_url, sandbox.management_key)
    subprocess.run(["bash", "-ec", block], check=True, cwd=folder, env=environment)


def prepend_to_path(environment: Mapping[str, str], *folders: Path) -> dict[str, str]:
    """Return a copy of an environment with directories prepended to its `PATH`."""
    path = ":".join(str(folder) for folder in folders)
    return {**environment, "PATH": f"{path}:{environment['PATH']}"}


@dataclass(frozen=True, slots=True)
class GuideShell:
    """A shell in which a reader follows a guide.

    Attributes:
        folder: the working directory.
        environment: the shell's initial environment.
        prefix: the words that start the shell on a test node.
    """

    folder: Path
    environment: Mapping[str, str]
    prefix: Sequence[str] = ()

    def run_block(self, block: str) -> str:
        """Run a block, assert that it succeeds, and return its output.

        Exported variables carry over to later blocks, as in a single shell.
        """
        exports = self.folder.parent / "exports"
        exports.touch()
        script = f". {exports}\n{with_strict_umask(block)}\nexport -p > {exports}"
        result = subprocess.run(
            [*self.prefix, "bash", "-euo", "pipefail", "-c", script],
            check=False,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=self.folder,
            env=dict(self.environment),
        )
        assert result.returncode == 0, f"{block}\n{result.stdout}"
        return result.stdout

    def run_until(self, remaining: Iterator[str], until: str) -> dict[str, str]:
        """Run blocks up to and including the first that contains `until`.

        Returns:
            The output of each block, by the block's text.
        """
        outputs = {}
        for block in remaining:
            outputs[block] = self.run_block(block)
            if until in block:
                return outputs
        raise AssertionError(f"the guide has no {until!r} where it is expected")
