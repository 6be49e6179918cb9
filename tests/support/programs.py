"""External programs that the tests run, and their installation from conda-forge.

``python -m tests.support.programs vault jq`` installs what is missing into the user's cache
directory; the make targets do that before they start any test. Tests only look programs up.
"""

import asyncio
import fcntl
import os
import re
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

VAULT_VERSION = "1.21"
REQUESTED_VAULT = os.environ.get("ROTATOR_TEST_VAULT")
"""A version to test instead of `VAULT_VERSION`, and instead of any Vault on `PATH`."""

KUBERNETES_VERSION = "1.34"


def cache_directory() -> Path:
    """Return the directory for downloads, which all checkouts of this user share."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "openrouter-rotator"


@dataclass(frozen=True)
class Toolset:
    """Programs that are installed together.

    Attributes:
        programs: the names of the executables.
        packages: the conda-forge packages that provide them, with version constraints.
        make_target: the target that installs them, for error messages.
        from_path: whether a program on `PATH` is used instead.
    """

    programs: tuple[str, ...]
    packages: tuple[str, ...]
    make_target: str
    from_path: bool = True

    @property
    def prefix(self) -> Path:
        """The installation directory. Its name changes with the packages' versions."""
        name = re.sub(r"[^\w.]+", "-", " ".join(self.packages))
        return cache_directory() / "programs" / name

    @property
    def marker(self) -> Path:
        """The file that marks a complete installation. It is written last."""
        return self.prefix / ".complete"

    def locate(self, program: str) -> Path | None:
        if self.from_path and (on_path := shutil.which(program)):
            return Path(on_path).absolute()
        installed = self.prefix / "bin" / program
        return installed if self.marker.exists() and installed.exists() else None

    def is_available(self) -> bool:
        return all(map(self.locate, self.programs))


TOOLSETS = {
    "vault": Toolset(
        ("vault",),
        (f"vault={REQUESTED_VAULT or VAULT_VERSION}",),
        "tools",
        from_path=not REQUESTED_VAULT,
    ),
    "jq": Toolset(("jq",), ("jq",), "tools"),
    "curl": Toolset(("curl",), ("curl",), "tools"),
    # Never from PATH, because kubectl and helm must match the version of the API server.
    "kubernetes": Toolset(
        (
            *("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"),
            *("kubelet", "kubectl", "helm"),
        ),
        (
            f"kubernetes-server={KUBERNETES_VERSION}",
            f"kubernetes-node={KUBERNETES_VERSION}",
            f"kubernetes-client={KUBERNETES_VERSION}",
            "kubernetes-helm=3",
            "etcd",
        ),
        "test-deployment",
        from_path=False,
    ),
    "compose": Toolset(
        ("docker-compose",), ("docker-compose=5",), "test-deployment", from_path=False
    ),
    "node": Toolset(("node", "npm"), ("nodejs=26",), "test-clients", from_path=False),
    # No upper bound: a new Python release should break this project's CI before it breaks users.
    "newest-python": Toolset(("python",), ("python>=3.15",), "test-deployment", from_path=False),
    "actionlint": Toolset(("actionlint",), ("actionlint=1.7",), "test-deployment", from_path=False),
}


class ProgramMissingError(Exception):
    """A program that a test needs is not installed."""


def find_program(name: str) -> Path:
    """Return the path of an executable.

    Raises:
        ProgramMissingError: it is not installed. The message says how to install it.
    """
    toolset = next((toolset for toolset in TOOLSETS.values() if name in toolset.programs), None)
    if toolset is not None:
        path, make_target = toolset.locate(name), toolset.make_target
    else:  # one of the Debian packages in tests/deployment/packages
        path, make_target = shutil.which(name), "test-deployment"
    if path is None:
        raise ProgramMissingError(f"{name} is not installed: `make {make_target}` installs it")
    return Path(path)


def path_with(*names: str) -> str:
    """Return `PATH`, extended by the directories of the named programs that are installed."""
    folders = os.environ.get("PATH", os.defpath).split(os.pathsep)
    installed = (TOOLSETS[name].locate(name) for name in names)
    return os.pathsep.join(
        dict.fromkeys([*folders, *(str(program.parent) for program in installed if program)])
    )


def install(toolset: Toolset) -> None:
    """Install a toolset unless it is available. Concurrent checkouts share the cache."""
    if toolset.is_available():
        return
    toolset.prefix.parent.mkdir(parents=True, exist_ok=True)
    with (toolset.prefix.parent / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if toolset.is_available():
            return
        print(f"==> installing {', '.join(toolset.packages)} into {toolset.prefix}", flush=True)
        shutil.rmtree(toolset.prefix, ignore_errors=True)
        asyncio.run(install_from_conda_forge(toolset.packages, toolset.prefix))
        toolset.marker.touch()


async def install_from_conda_forge(
    packages: tuple[str, ...], prefix: Path, runs_at: str | None = None
) -> None:
    """Install packages. `runs_at` is the directory's path in a container that will use them."""
    import rattler

    with TemporaryDirectory(dir=prefix.parent) as downloads:
        records = await rattler.solve(
            ["conda-forge"],
            packages,
            gateway=rattler.Gateway(cache_dir=Path(downloads)),
            virtual_packages=rattler.VirtualPackage.detect(),
        )
        await rattler.install(
            records,
            prefix,
            cache_dir=Path(downloads),
            show_progress=False,
            alternative_target_prefix=runs_at,
        )


def main(names: list[str]) -> int:
    for name in names:
        toolset = TOOLSETS[name]
        try:
            install(toolset)
        except Exception as error:  # noqa: BLE001 - rattler's errors have no common base class
            alternative = f", or put {name} on PATH" if toolset.from_path else ""
            print(
                f"cannot install {name} from conda-forge: {error}\n"
                f"Check the network and the free disk space and run this again{alternative}.",
                file=sys.stderr,
            )
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
