"""What a test node needs from package registries, because the node itself has no network.

``python -m tests.deployment.downloads`` puts what is missing into the user's cache directory;
`make test-deployment` does that before it starts any test. Tests only look the downloads up.
"""

import asyncio
import fcntl
import hashlib
import platform
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.paths import ROOT
from tests.support.programs import ProgramMissingError, cache_directory, install_from_conda_forge

NODE_PACKAGES = (
    "catatonit",
    "containerd",
    "containernetworking-plugins",
    "docker-registry",
    "docker.io",
    "iptables",
    "podman",
    "runc",
    "socat",
)
"""These are unpacked instead of installed, because an installation would start their services."""

_DOCKERFILE = (ROOT / "deploy/Dockerfile").read_text(encoding="utf-8")
((BASE_IMAGE, _PYTHON_VERSION, _SUITE),) = re.findall(
    r"(?m)^ARG BASE=(\S+:(3\.\d+)\.\d+-slim-([a-z]+))$", _DOCKERFILE
)
PYTHON_PREFIX = "/opt/python"
"""Where containers have the image's version of Python, because Debian's is too old."""

_BASE_PACKAGES = "ca-certificates,passwd"
_LOCKS = (ROOT / "requirements/build.txt", ROOT / "requirements/run.txt")


@dataclass(frozen=True)
class Download:
    """A directory in the cache.

    Attributes:
        name: the start of the directory's name.
        inputs: what the content depends on. Other inputs get another directory.
        fetch: fills an empty directory.
    """

    name: str
    inputs: str
    fetch: Callable[[Path], None]

    @property
    def _path(self) -> Path:
        digest = hashlib.sha256(self.inputs.encode()).hexdigest()[:12]
        return cache_directory() / "downloads" / f"{self.name}-{digest}"

    def find(self) -> Path:
        if not self._path.exists():
            raise ProgramMissingError(f"{self._path} is missing: `make test-deployment` creates it")
        return self._path

    def install(self) -> None:
        """Fetch the content unless it is in the cache, which concurrent checkouts share."""
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with (self._path.parent / ".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if self._path.exists():
                return
            print(f"==> downloading {self._path}", flush=True)
            partial = self._path.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()
            self.fetch(partial)
            partial.rename(self._path)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)


def _unpack_node_packages(folder: Path) -> None:
    """Unpack `NODE_PACKAGES`, and those of their dependencies that this machine lacks."""
    with TemporaryDirectory() as archives:
        Path(archives).chmod(0o755)  # apt downloads as an unprivileged user
        _run("apt-get", "update", "-qq")
        _run(
            *("apt-get", "install", "--download-only", "--reinstall", "--no-install-recommends"),
            *("-qq", "-o", f"Dir::Cache::Archives={archives}", "-o", "Debug::NoLocking=1"),
            *NODE_PACKAGES,
        )
        for package in Path(archives).glob("*.deb"):
            _run("dpkg-deb", "--extract", package, folder)
    # Debian 12's packages still name these directories, which are links into /usr.
    for name in ("bin", "sbin", "lib"):
        if (folder / name).is_dir():
            _run("cp", "--archive", folder / name, folder / "usr")
            shutil.rmtree(folder / name)


def _install_python(folder: Path) -> None:
    asyncio.run(install_from_conda_forge((f"python={_PYTHON_VERSION}",), folder, PYTHON_PREFIX))
    # Use the system's certificate authorities, as a distribution's Python does.
    (folder / "ssl/cert.pem").unlink()
    (folder / "ssl/cert.pem").symlink_to("/etc/ssl/certs/ca-certificates.crt")
    # Containers cannot write here, so each command would compile the standard library again.
    _run(folder / "bin/python3", "-m", "compileall", "-q", folder / f"lib/python{_PYTHON_VERSION}")
    _run("chmod", "-R", "a+rX", folder)


def _bootstrap_base_system(folder: Path) -> None:
    """Write `root.tar`, with the Debian release and the Python version of the image's base."""
    unused = ("doc", "info", "locale", "man")
    _run(
        *("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"),
        *("mmdebstrap", "--quiet", "--variant=minbase", f"--include={_BASE_PACKAGES}"),
        *(f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in unused),
        f'--customize-hook=cp --archive {shlex.quote(str(PYTHON.find()))} "$1{PYTHON_PREFIX}"',
        f'--customize-hook=ln --symbolic {PYTHON_PREFIX}/bin/python3 "$1/usr/local/bin"',
        *(_SUITE, folder / "root.tar"),
    )


def _download_wheels(folder: Path) -> None:
    """Download the locked wheels that the Dockerfile installs."""
    for lock in _LOCKS:
        _run(
            *(sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check"),
            *("--python-version", _PYTHON_VERSION, "--only-binary", ":all:", "--no-deps"),
            *("--require-hashes", "--requirement", lock, "--dest", folder),
        )


UNPACKED_PACKAGES = Download(
    "packages", f"{platform.freedesktop_os_release()} {NODE_PACKAGES}", _unpack_node_packages
)
PYTHON = Download("python", _PYTHON_VERSION, _install_python)
BASE_SYSTEM = Download("base", f"{BASE_IMAGE} {_BASE_PACKAGES}", _bootstrap_base_system)
WHEELS = Download(
    "wheels",
    _PYTHON_VERSION + "".join(lock.read_text(encoding="utf-8") for lock in _LOCKS),
    _download_wheels,
)

if __name__ == "__main__":
    for download in (UNPACKED_PACKAGES, PYTHON, BASE_SYSTEM, WHEELS):
        try:
            download.install()
        except (OSError, subprocess.CalledProcessError) as error:
            sys.exit(
                f"cannot download the test node's {download.name}: {error}\n"
                "Check the network and the free disk space, and run this again as root."
            )
