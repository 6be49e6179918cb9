"""``make transcripts``: regenerate the sample output of the Vault, backup and troubleshooting pages.

The commands run on a terminal of 80 columns, against the sandbox. The only edits are that the
temporary home directory is written as ``~``, and this machine's name as ``myhost``. The README
gets an excerpt of the Vault page's log.
"""

import os
import re
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx

from rotator.cli.common.standalone import MANAGEMENT_KEY_ENV_VAR
from rotator.sandbox.server import Sandbox
from rotator.secret import Secret
from tests.support.docs import markdown
from tests.support.docs.guides import blocks
from tests.support.docs.readme import abridge_log
from tests.support.docs.sample_output import (
    hide_home,
    read_sample_output,
    run_on_terminal,
    write_sample_output,
)
from tests.support.paths import EXECUTABLE, ROOT
from tests.support.programs import find_program
from tests.support.servers.vault_server import free_port
from tests.support.stand import FIELD, eventually


class Terminal:
    """A reader's terminal, in an empty home directory."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.environment = {
            "HOME": str(home),
            "PATH": f"{EXECUTABLE.parent}:{os.environ['PATH']}",
            "TERM": "xterm",
        }

    def run(self, script: str, **options) -> str:
        """Run a script, and return its output. The options are those of `run_on_terminal`."""
        output = run_on_terminal(["bash", "-ec", script], self.home, self.environment, **options)
        host = re.escape(socket.gethostname())
        return re.sub(rf"( on |holder='){host}\b", r"\1myhost", hide_home(output, self.home))

    def show(self, command: str, **options) -> str:
        """Run a command, and return it with a prompt, followed by its output."""
        return f"$ {command}\n{self.run(command, **options)}"


@contextmanager
def open_terminal() -> Iterator[Terminal]:
    # A short name keeps the line breaks close to those of a real home directory.
    with TemporaryDirectory(prefix="") as home:
        yield Terminal(Path(home).resolve())


# --- the Vault page ------------------------------------------------------------------------------


def record_vault_page() -> dict[str, str]:
    """Follow the trial with a real Vault. Free ports replace the page's ports."""
    vault, openrouter = free_port(), free_port()
    start, store_key, application, configure, daemon, count, audit, stop = (
        block.replace(":8200", f":{vault}").replace("8081", str(openrouter))
        for block in blocks("vault.md", "Watch a rotation")
    )
    exports = "".join(re.findall(r"(?m)^export .*\n", store_key))
    with open_terminal() as terminal:
        for program in ("vault", "jq", "curl"):
            terminal.environment["PATH"] += f":{find_program(program).parent}"
        terminal.environment["VAULT_DEV_LISTEN_ADDRESS"] = f"127.0.0.1:{vault}"
        with background_jobs(terminal, stop) as start_job:
            start_job(start)
            eventually(lambda: has_secret_engine(vault), "the start of Vault")
            sandbox_log = terminal.home / "sandbox.log"
            eventually(lambda: sandbox_log.exists() and sandbox_log.read_text(), "the sandbox")
            terminal.run(store_key)
            start_job(exports + application)
            terminal.run(exports + configure)
            shorten_policy(terminal.home / "config.toml")
            # By now, a reader's key is older than `every`, which decides the rotation's reason.
            app_log = terminal.home / "app.log"
            eventually(lambda: app_log.read_text().count("\n") > 30, "30 seconds of requests", 300)
            return {
                "daemon": terminal.run(f"{exports}exec {daemon}", interrupt_at="deleted old key"),
                "application": terminal.run(count),
                "audit": terminal.run(exports + audit),
            }


@contextmanager
def background_jobs(terminal: Terminal, stop: str) -> Iterator[Callable[[str], object]]:
    """Yield a function that starts jobs in one shell, and check that `stop` ends them all."""
    with subprocess.Popen(
        ["bash", "-e"],
        bufsize=0,
        cwd=terminal.home,
        env=terminal.environment,
        stdin=subprocess.PIPE,
        start_new_session=True,
    ) as shell:
        try:
            yield lambda script: shell.stdin.write(script.encode())
            shell.communicate(f"{stop}wait".encode(), timeout=60)
            assert shell.returncode == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)


def has_secret_engine(port: int) -> bool:
    """Return whether the development Vault has mounted `secret/`, which it does last."""
    url = f"http://127.0.0.1:{port}/v1/secret/config"
    with suppress(httpx.TransportError):
        return httpx.get(url, headers={"X-Vault-Token": "root"}, trust_env=False).is_success
    return False


def shorten_policy(config: Path) -> None:
    policy, *_ = markdown.blocks("toml", "vault")
    text, count = re.subn(r"(?m)^every = .*\ngrace = .*\n", policy, config.read_text())
    assert count == 1
    config.write_text(text)


# --- the pages about one machine -----------------------------------------------------------------


@contextmanager
def after_the_quickstart() -> Iterator[tuple[Terminal, Sandbox]]:
    """Yield a terminal on a machine where rotator manages the key in ``~/billing/.env``."""
    with open_terminal() as terminal, Sandbox(with_vault=False) as sandbox:
        terminal.environment[MANAGEMENT_KEY_ENV_VAR] = sandbox.management_key
        key = sandbox.account.create_key(f"Bearer {sandbox.management_key}", {"name": "billing"})
        (terminal.home / "billing").mkdir()
        (terminal.home / "billing/.env").write_text(f"{FIELD}={key['key']}\n")
        terminal.run(
            f"rotator add billing/.env --yes --restart true --base-url {sandbox.openrouter_url}"
        )
        terminal.run("rotator run --once")
        yield terminal, sandbox


def record_backup_page() -> dict[str, str]:
    back_up, _, restore, _, move_aside, *_, adopt = blocks("backup.md")
    group, *_ = markdown.blocks("toml", "customers")
    output = {}
    with after_the_quickstart() as (terminal, _):
        store = terminal.home / ".local/share/rotator"
        with (terminal.home / ".config/rotator/config.toml").open("a") as config:
            config.write(f"\n{group}")
        terminal.run("rotator customer add acme")
        output["backup"] = terminal.run(back_up)

        terminal.run("rotator rotate billing")
        terminal.run("rotator customer suspend acme")
        terminal.run("rotator customer add beta")
        (store / "rotator.db").write_bytes(b"damaged" * 1000)
        terminal.run("rotator status", code=1)
        output["restore"] = terminal.run(restore, code=3)

        terminal.run(f"STORE={store}\n{move_aside}")
        # The last command is a check, whose output the troubleshooting page shows.
        for command in adopt.splitlines()[:-1]:
            terminal.run(command)
    return output


def record_troubleshooting_page() -> dict[str, str]:
    with after_the_quickstart() as (terminal, sandbox):
        file = terminal.home / "billing/.env"
        deployed = file.read_text()
        terminal.run("rotator rotate billing")
        file.write_text(deployed)
        terminal.run("rotator status", code=3)
        terminal.run("rotator deliver billing")

        served = Secret(file.read_text()).extract_key().sha256()
        sandbox.account.set_disabled(served, disabled=True)
        return {"rejected": terminal.show("rotator check billing", code=3)}


RECORDERS = {
    "vault.md": record_vault_page,
    "backup.md": record_backup_page,
    "runbook.md": record_troubleshooting_page,
}
"""For each page, the function that returns the output of its marked blocks, by name."""


def format_block(output: str) -> str:
    return f"```text\n{output}\n```\n"


if __name__ == "__main__":
    for page, record in RECORDERS.items():
        for name, output in record().items():
            write_sample_output(ROOT / "docs" / page, name, format_block(output))
    daemon_log = read_sample_output(ROOT / "docs/vault.md")["daemon"]
    write_sample_output(ROOT / "README.md", "log", format_block(abridge_log(daemon_log)))
