"""Build the image and run containers with buildah and podman, without a container daemon.

Because no registry may be reachable, a Debian with Python replaces the published base image.
ROTATOR_TEST_BASE can name another image that is already in the local store. Containers run in a
mount namespace with its own cgroup2 tree, because crun does not support hybrid cgroups. They run
without cgroups, and without the limits that a nested container may not set.
"""

from __future__ import annotations

import atexit
import fcntl
import functools
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import rotator
from tests.support.paths import ROOT

IMAGE = "localhost/openrouter-rotator:test"
SUITE = "trixie"
SUBSTITUTE_BASE = f"localhost/rotator-test-base:{SUITE}"
PACKAGES = "python3,python3-venv,python3-pip,ca-certificates,passwd"
CONTEXT = (
    "requirements",
    "rotator",
    "docs",
    "examples",
    "config.example.toml",
    "pyproject.toml",
    "README.md",
    "LICENSE",
    "deploy",
    ".dockerignore",
)

BUILDAH = (sys.executable, str(Path(__file__).with_name("buildah.py")))
IN_NAMESPACE = (
    "unshare", "--mount", "--propagation", "private",
    "sh", "-c", 'umount -R /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; exec "$@"', "sh",
)  # fmt: skip
HARDENED = (
    "--no-healthcheck", "--read-only", "--read-only-tmpfs=false", "--cap-drop=ALL",
    "--security-opt=no-new-privileges",
)  # fmt: skip
SETTINGS = """\
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
runtime = "crun"
cgroup_manager = "cgroupfs"
events_logger = "file"
[engine.runtimes]
crun = ["{runtime}"]
"""
RUNTIME = """\
#!/bin/sh
exec crun --cgroup-manager=disabled "$@"
"""
DOCKER = """\
#!{python}
import os, sys
# Translates the guides' docker commands to podman. There is no registry, no cgroup and no network
# except the host's, so options that need them are dropped.
given, taken = sys.argv[1:], []
while given:
    word = given.pop(0)
    if word in ("--publish", "--memory"):
        given.pop(0)
    else:
        taken.append(word)
os.environ["CONTAINERS_CONF"] = "{settings}"
command, rest = taken[0], taken[1:]
if command == "build":
    words = [*{buildah}, "--layers", "--format", "docker", "--volume", "/etc/ssl/certs:/etc/ssl/certs:ro",
             "--build-arg", "BASE={base}", *rest]
elif command == "compose":
    # here.yaml overrides what differs in tests. `up` detaches so that it returns, and `exec` has no
    # terminal.
    at = next(number for number, word in enumerate(rest) if word in ("up", "exec", "down"))
    verb = {{"up": ["up", "--detach"], "exec": ["exec", "-T"], "down": ["down", "--timeout", "5"]}}[rest[at]]
    words = ["{compose}", *rest[:at], "-f", os.path.join(os.path.dirname(rest[1]), "here.yaml"), *verb,
             *rest[at + 1:]]
elif command == "push":
    words = ["{podman}", "push", rest[0], "dir:{pushed}"]
else:
    network = ["--network", "host", "--no-healthcheck"] if command == "run" else []
    words = [*{namespace}, "{podman}", command, *network, *rest]
os.execvp(words[0], words)
"""


@functools.cache
def settings() -> Path:
    """Write a podman configuration that works here, and return its path. It is removed at exit."""
    folder = Path(tempfile.mkdtemp(prefix="rotator-podman-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    runtime = folder / "crun-without-cgroups"
    runtime.write_text(RUNTIME, encoding="utf-8")
    runtime.chmod(0o755)
    file = folder / "containers.conf"
    file.write_text(SETTINGS.format(runtime=runtime), encoding="utf-8")
    return file


def docker(folder: Path, name: str = "docker") -> Path:
    """Write a `docker` wrapper for the guides' commands into `folder`, and return `folder`."""
    program = folder / name
    program.write_text(
        DOCKER.format(
            python=sys.executable,
            podman=shutil.which("podman"),
            compose=Path(sys.executable).with_name("podman-compose"),
            settings=settings(),
            base=base_image(),
            pushed=folder / "pushed",
            namespace=list(IN_NAMESPACE),
            buildah=list(BUILDAH),
        ),
        encoding="utf-8",
    )
    program.chmod(0o755)
    return folder


def run_program(
    arguments: Sequence[str], *, check: bool = True, stdin: str | None = None, cwd: Path = ROOT
) -> subprocess.CompletedProcess[str]:
    """Run a command. With `check`, a failure raises an `AssertionError` with its output."""
    result = subprocess.run(
        arguments, check=False, capture_output=True, text=True, input=stdin, cwd=cwd
    )
    if check and result.returncode != 0:
        raise AssertionError(
            f"{' '.join(arguments)}: {result.returncode}\n{result.stdout}\n{result.stderr}"
        )
    return result


def base_image() -> str:
    """Return the name of a local base image, and build the substitute if it is missing."""
    if named := os.environ.get("ROTATOR_TEST_BASE"):
        return named
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    archive = cache / "openrouter-rotator" / "images" / f"base-{SUITE}.tar"
    archive.parent.mkdir(parents=True, exist_ok=True)
    with archive.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # one worker builds it, and the others wait
        if run_program(["podman", "image", "exists", SUBSTITUTE_BASE], check=False).returncode == 0:
            return SUBSTITUTE_BASE
        if not archive.exists():
            partial = archive.with_suffix(".partial.tar")
            run_program(
                [
                    "mmdebstrap",
                    "--quiet",
                    "--variant=minbase",
                    f"--include={PACKAGES}",
                    SUITE,
                    str(partial),
                ]
            )
            partial.rename(archive)
        run_program(["podman", "import", "--quiet", str(archive), SUBSTITUTE_BASE])
    return SUBSTITUTE_BASE


def copy_of_context(folder: Path, source_folder: Path = ROOT) -> Path:
    """Copy the image's build context to `folder`, without bytecode caches."""
    ignored = shutil.ignore_patterns("__pycache__")
    folder.mkdir(exist_ok=True)
    for name in CONTEXT:
        source = source_folder / name
        if source.is_dir():
            shutil.copytree(source, folder / name, ignore=ignored)
        else:
            shutil.copy(source, folder / name)
    return folder


def build(context: Path, name: str = IMAGE, *, arguments: Mapping[str, str] | None = None) -> str:
    """Build the image from a context directory without any cache, and return its id."""
    build_args = {"BASE": base_image(), "VERSION": rotator.__version__, **(arguments or {})}
    run_program(
        [
            *BUILDAH, "--format", "docker", "--timestamp", "0", "--no-cache",
            "--volume", "/etc/ssl/certs:/etc/ssl/certs:ro",
            *(f"--build-arg={key}={value}" for key, value in build_args.items()),
            "--file", "deploy/Dockerfile", "--tag", name, ".",
        ],
        cwd=context,
    )  # fmt: skip
    return run_program(["podman", "image", "inspect", "--format", "{{.Id}}", name]).stdout.strip()


def podman(*arguments: str) -> list[str]:
    """Return a command line that runs podman in a mount namespace in which containers work."""
    return ["env", f"CONTAINERS_CONF={settings()}", *IN_NAMESPACE, "podman", *arguments]


def run_command(*arguments: str, options: Sequence[str] = (), network: str = "none") -> list[str]:
    """Return a command line for a temporary container that is hardened as in Kubernetes."""
    return podman("run", "--rm", *HARDENED, f"--network={network}", *options, IMAGE, *arguments)
