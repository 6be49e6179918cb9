"""A new user who runs `rotator init` with a Vault."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from click.testing import Result

from rotator.cli.common.standalone import MANAGEMENT_KEY_ENV_VAR
from rotator.sandbox.server import Sandbox
from tests.support.command_line import run_cli


class Newcomer:
    """A new user with an OpenRouter account, a Vault and an empty directory."""

    def __init__(self, folder: Path, sandbox: Sandbox, vault: str | None = None) -> None:
        self.folder = folder
        self.sandbox = sandbox
        self.file = folder / "config.toml"
        self.environment: dict[str, str | None] = {
            "HOME": str(folder),
            "VAULT_ADDR": vault or sandbox.vault_url,
            "VAULT_TOKEN": sandbox.vault_token,
            MANAGEMENT_KEY_ENV_VAR: sandbox.management_key,
            "ROTATOR_CONFIG": None,
            "VAULT_NAMESPACE": None,
            "VAULT_CACERT": None,
        }

    def call(self, *words: str, **environment: str | None) -> Result:
        """Run `rotator init`."""
        return self.rotator(
            "init", "--base-url", self.sandbox.openrouter_url, *words, **environment
        )

    def rotator(self, *words: str, **environment: str | None) -> Result:
        return run_cli("--config", self.file, *words, env={**self.environment, **environment})

    def start(self, command: str) -> subprocess.Popen[str]:
        """Start a command line in the directory, through the real entry point."""
        programs = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = {name: value for name, value in self.environment.items() if value is not None}
        return subprocess.Popen(
            ["bash", "-c", command],
            cwd=self.folder,
            env={**environment, "PATH": programs},
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )

    def shell(self, command: str) -> str:
        """Run a command line, and return what it printed."""
        process = self.start(command)
        output, _ = process.communicate(timeout=240)
        assert process.returncode == 0, output
        return output

    def make_key(self, name: str = "by hand", **other: Any) -> str:
        """Create a key manually, and return its plaintext."""
        bearer = f"Bearer {self.sandbox.management_key}"
        key: str = self.sandbox.account.create_key(bearer, {"name": name, **other})["key"]
        return key

    def everything(self) -> str:
        """Return the state of both services as text, for comparison."""
        secrets = {path: len(versions) for path, versions in self.sandbox.vault.secrets.items()}
        return json.dumps([secrets, self.sandbox.account.all_keys()], default=str, sort_keys=True)
