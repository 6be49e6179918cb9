"""A container that is booted with systemd, and shares only the host's /usr and network.

Because of the shared network, it reaches the tests' servers at their loopback addresses.
"""

import os
import shlex
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Self

from tests.deployment.downloads import PYTHON, PYTHON_PREFIX
from tests.support.docs.guides import with_strict_umask
from tests.support.paths import ROOT
from tests.support.stand import eventually

SOURCE = "/srv/rotator"
INHERITED_ENV_PREFIXES = (
    "PIP_",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
)
"""Prefixes of the host's environment variables that pip may need to reach a package index."""


class Machine:
    """A booted container. As a context manager, it is powered off on exit."""

    def __init__(
        self,
        folder: Path,
        binds: Mapping[Path, str],
        writable: Mapping[Path, str],
        environment: Mapping[str, str],
    ) -> None:
        self._folder = folder
        self._binds = {PYTHON.find(): PYTHON_PREFIX, **binds}
        self._writable = writable
        self._environment = {
            **{
                name: value
                for name, value in os.environ.items()
                if name.startswith(INHERITED_ENV_PREFIXES)
            },
            "PATH": f"/usr/local/sbin:{PYTHON_PREFIX}/bin:/usr/sbin:/usr/bin:/sbin:/bin:/opt/tools",
            "HOME": "/root",
            **environment,
        }
        self._nspawn: subprocess.Popen[bytes] | None = None
        self._init = ""

    def __enter__(self) -> Self:
        # systemd does not keep its key for encrypting credentials on a tmpfs.
        state = self._folder / "var-lib-systemd"
        state.mkdir()
        binds = [f"--bind={state}:/var/lib/systemd"]
        binds += [
            f"--bind-ro={source}:{destination}" for source, destination in self._binds.items()
        ]
        binds += [
            f"--bind={source}:{destination}" for source, destination in self._writable.items()
        ]
        if Path("/etc/ssl").is_dir():
            binds.append("--bind-ro=/etc/ssl")
        with (self._folder / "console.log").open("wb") as console:
            self._nspawn = subprocess.Popen(
                [
                    *("systemd-nspawn", "--quiet", "--directory=/", "--volatile=yes", "--boot"),
                    *("--register=no", "--keep-unit", "--console=pipe"),
                    f"--machine=rotator-{os.getpid()}",
                    *binds,
                    "systemd.unit=basic.target",
                ],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )
        eventually(self._booted, "the machine has booted", 60)
        return self

    def __exit__(self, *_: object) -> None:
        assert self._nspawn is not None
        self.run("systemctl", "poweroff", "--force", check=False)
        try:
            self._nspawn.wait(30)
        except subprocess.TimeoutExpired:
            self._nspawn.kill()
            self._nspawn.wait()

    def _booted(self) -> bool:
        assert self._nspawn is not None
        assert self._nspawn.poll() is None, (self._folder / "console.log").read_text()
        pid = self._nspawn.pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        if not children:
            return False
        self._init = children[0]
        state = self.run("systemctl", "is-system-running", check=False)
        return state.stdout.strip() in ("running", "degraded")

    def run(
        self, *arguments: str, check: bool = True, stdin: str | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a program in the machine. With `check`, a failure shows output and journal."""
        result = subprocess.run(
            [
                *("nsenter", "--target", self._init, "--all", "env", "--ignore-environment"),
                *(f"{name}={value}" for name, value in self._environment.items()),
                *arguments,
            ],
            check=False,
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        if check:
            message = f"{shlex.join(arguments)}\n{result.stdout}"
            if result.returncode:
                message += self.journal()
            assert result.returncode == 0, message
        return result

    def run_block(self, block: str) -> str:
        """Run a block of a guide in the unpacked source, and return its output."""
        script = f"cd {SOURCE}\n{with_strict_umask(block)}"
        return self.run("bash", "-euo", "pipefail", "-c", script).stdout

    # --- files ---------------------------------------------------------------------------------

    def read(self, path: str) -> str:
        return self.run("cat", path).stdout

    def write(self, path: str, text: str) -> None:
        """Replace a file atomically."""
        self.run("sh", "-c", 'cat > "$0.new" && mv "$0.new" "$0"', path, stdin=text)

    # --- units ---------------------------------------------------------------------------------

    def systemctl(self, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        return self.run("systemctl", *arguments, check=check)

    def property(self, name: str, unit: str = "rotator.service") -> str:
        """Return one property of a unit."""
        result = self.systemctl("show", "--value", f"--property={name}", unit)
        return result.stdout.strip()

    def journal(self, unit: str = "rotator.service", lines: int = 60) -> str:
        """Return the last lines of a unit's log."""
        return self.run(
            "journalctl", "--no-pager", "-o", "cat", "-n", str(lines), "-u", unit, check=False
        ).stdout

    def drop_in(self, text: str, unit: str = "rotator.service") -> None:
        """Replace a unit's drop-in settings. An empty text removes them."""
        folder = f"/etc/systemd/system/{unit}.d"
        self.run("rm", "-rf", folder)
        if text:
            self.run("mkdir", "-p", folder)
            self.write(f"{folder}/test.conf", text)
        self.systemctl("daemon-reload")


def copy_source(folder: Path) -> Path:
    """Copy the files of an unpacked source archive, readable by all, and return the copy."""
    copy = folder / "source"
    copy.mkdir(mode=0o755)
    files = ("pyproject.toml", "config.example.toml", "README.md", "CHANGELOG.md", "LICENSE")
    for name in ("requirements", "rotator", "deploy", "docs", "examples", *files):
        source = ROOT / name
        if source.is_dir():
            shutil.copytree(source, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(source, copy / name)
    return copy
