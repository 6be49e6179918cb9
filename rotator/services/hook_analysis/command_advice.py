"""Warns about a restart or push command that may not work as a hook."""

import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from rotator.config.editor import SHELL, ShellHook
from rotator.core.formatting import format_names
from rotator.services.hook_analysis.compose_advice import list_compose_warnings
from rotator.services.hook_analysis.compose_variables import read_project_file
from rotator.services.hook_analysis.hook_commands import (
    describe_root_risk,
    find_missing_program,
    list_provided_variables,
    parse_script,
)

_CONTAINER_VARIABLES = ("DOCKER_*", "COMPOSE_*", "CONTAINER_HOST", "CONTAINER_CONNECTION")
_PROXY_VARIABLES = ("HTTPS_PROXY", "https_proxy")
_VARIABLES_BY_PROGRAM: Mapping[str, tuple[str, ...]] = {
    "aws": ("AWS_*", *_PROXY_VARIABLES),
    "az": ("AZURE_*", *_PROXY_VARIABLES),
    **dict.fromkeys(("docker", "docker-compose", "podman", "podman-compose"), _CONTAINER_VARIABLES),
    **dict.fromkeys(("fly", "flyctl"), ("FLY_*", *_PROXY_VARIABLES)),
    "gcloud": ("CLOUDSDK_*", "GOOGLE_APPLICATION_CREDENTIALS", *_PROXY_VARIABLES),
    "gh": ("GH_*", "GITHUB_TOKEN", "GITHUB_ENTERPRISE_TOKEN", *_PROXY_VARIABLES),
    "glab": ("GITLAB_HOST", "GITLAB_TOKEN", "GLAB_*", *_PROXY_VARIABLES),
    "heroku": ("HEROKU_*", *_PROXY_VARIABLES),
    "kubectl": ("KUBECONFIG", *_PROXY_VARIABLES),
    "netlify": ("NETLIFY_*", *_PROXY_VARIABLES),
    "pm2": ("PM2_*",),
    "railway": ("RAILWAY_*", *_PROXY_VARIABLES),
    "ssh": ("SSH_AUTH_SOCK",),
    **dict.fromkeys(("supervisorctl", "systemctl"), ()),
    "vercel": ("VERCEL_*", *_PROXY_VARIABLES),
    "wrangler": ("CLOUDFLARE_*", *_PROXY_VARIABLES),
}
"""The variables that tell a program where to connect and how to log in, as glob patterns."""

_ECOSYSTEM_SUFFIXES = frozenset({".js", ".cjs", ".mjs", ".json", ".json5", ".yml", ".yaml"})
_ECOSYSTEM_NAME = re.compile(r"ecosystem|pm2|^process\.")
_ECOSYSTEM_CONTENT = re.compile(r"""\bapps["']?\s*:""")
_SYSTEMD_SECTION = re.compile(r"^\s*\[(Service|Container|Manager)\]", re.MULTILINE)
_SYSTEMD_RELOAD = re.compile(r"daemon-re(load|exec)\b.*[;&\n]\s*\S")
"""A reload that another command follows. One after the restart would come too late."""

PUBLIC_VARIABLE = re.compile(r"\b(VITE|GATSBY|(REACT|VUE)_APP|(NEXT_|NUXT_|EXPO_)?PUBLIC)_\w+")
"""A variable that a web framework's build publishes."""

_VARIABLE_REFERENCE = re.compile(r"(?<!\\)\$\{?([A-Za-z_][A-Za-z0-9_]*)")


def list_command_warnings(
    hooks: Sequence[ShellHook], files: Sequence[str], environ: Mapping[str, str]
) -> Iterator[str]:
    """Yield each reason why one of the hooks may fail to deliver the key of the files."""
    restarts = [hook.command for hook in hooks if not hook.is_push]
    # Restart commands run in order, so one `daemon-reload` also serves the later commands.
    yield from list_restart_warnings("\n".join(restarts), files)
    for hook in hooks:
        yield from _list_hook_warnings(hook, files, environ)
        for variable in PUBLIC_VARIABLE.finditer(hook.command if hook.is_push else ""):
            if re.search("KEY|TOKEN|SECRET", variable[0]):  # a push may also set other variables
                yield describe_public_variable(variable[0])


def describe_public_variable(variable: str) -> str:
    """Return the warning about a key in a variable that matches `PUBLIC_VARIABLE`."""
    return (
        f"{variable} is a public variable, so a build can give each new key to every visitor: "
        "call OpenRouter from your server instead"
    )


def _list_hook_warnings(
    hook: ShellHook, files: Sequence[str], environ: Mapping[str, str]
) -> Iterator[str]:
    script = hook.command
    directory = Path(hook.directory)
    if missing := find_missing_program((*SHELL, script), directory, hook.path):
        program, problem = missing
        yield (
            f"{program}: {problem}. The command runs in {directory}, and will fail"
            if "/" in program
            else f"{program} is not in your PATH, so the command will fail: check its name"
        )
    if variables := list_missing_variables(script, environ):
        yield (
            f"hooks do not inherit your environment, so the command will lack "
            f"{format_names(variables, 10)}. If it needs such a variable, let the command load "
            "it from a file, as in `set -a; . ~/deploy.env; COMMAND`"
        )
    for command in parse_script(script, directory):
        yield from list_compose_warnings(command, files, environ)
    if os.geteuid() == 0 and (risk := describe_root_risk((*SHELL, script), directory, hook.path)):
        yield risk


def list_restart_warnings(command: str, key_files: Sequence[str] = ()) -> Iterator[str]:
    """Yield a warning for each part of a restart command that may leave the old key in use."""
    if command and not _SYSTEMD_RELOAD.search(command):
        for file in filter(_is_cached_by_systemd, map(Path, key_files)):
            yield (
                f"systemd caches {file.name}, so a restarted service keeps the old key. Begin the "
                "command with `systemctl daemon-reload &&`, with --user for a user's service"
            )
    for words in _split_commands(command):
        is_compose = bool({"compose", "docker-compose", "podman-compose"} & words)
        is_container = is_compose or bool({"docker", "podman"} & words)
        keeps_containers = is_compose and "up" in words and "--force-recreate" not in words
        if is_container and "restart" in words:
            yield (
                "a restarted container keeps its old environment. Unless the application reads "
                "the file through a mount, use `docker compose up -d` instead of `restart`"
            )
        elif keeps_containers and {"podman", "podman-compose"} & words:
            yield (
                "`podman-compose up -d` does nothing if only an `env_file` or a mounted file has "
                "changed. If the application gets its key that way, add --force-recreate"
            )
        elif "pm2" in words and {"restart", "reload"} & words:
            yield from _list_pm2_warnings(words, key_files)


def _is_cached_by_systemd(file: Path) -> bool:
    """Return whether systemd reads a file only at a reload, unlike an ``EnvironmentFile``."""
    return file.suffix in {".service", ".conf", ".container"} and bool(
        file.parent.name == "environment.d" or _SYSTEMD_SECTION.search(read_project_file(file))
    )


def _list_pm2_warnings(words: set[str], key_files: Sequence[str]) -> Iterator[str]:
    """Yield a warning if pm2 would restart an application with its old environment.

    With an application's name, ``--update-env`` copies only the caller's environment. pm2 reads an
    ecosystem file again only if the command names that file.
    """
    for file in filter(_is_ecosystem_file, map(Path, key_files)):
        if not {file.name, "--update-env"} <= words:
            is_here = file.parent == Path(key_files[0]).parent
            name = shlex.quote(file.name if is_here else str(file))
            yield (
                f"pm2 keeps the old key unless the command makes it read {file.name} again: use "
                f"`pm2 restart {name} --update-env`"
            )
            return
    if "--update-env" not in words:
        yield (
            "pm2 keeps the old environment when it restarts an application. Unless the application "
            "reads the file itself, load the file first, as in "
            "`set -a; . ./.env; pm2 restart NAME --update-env`"
        )


def _is_ecosystem_file(file: Path) -> bool:
    return file.suffix in _ECOSYSTEM_SUFFIXES and bool(
        _ECOSYSTEM_NAME.search(file.name) or _ECOSYSTEM_CONTENT.search(read_project_file(file))
    )


def list_missing_variables(command: str, environ: Mapping[str, str]) -> list[str]:
    """Return the variables that are set now and that a command may need, but that hooks lack.

    These are the variables that the command names, and those of the programs that it runs. A
    command without a known program is probably a script, which could run any of them.
    """
    words = set[str]().union(*_split_commands(command))
    programs = words & _VARIABLES_BY_PROGRAM.keys()
    patterns = {
        pattern
        for program in programs or _VARIABLES_BY_PROGRAM.keys() - {"ssh"}
        for pattern in _VARIABLES_BY_PROGRAM[program]
    }
    patterns.update(_VARIABLE_REFERENCE.findall(command))
    available = list_provided_variables(command)
    return sorted(
        name
        for name, value in environ.items()
        if value and name not in available
        if any(fnmatchcase(name, pattern) for pattern in patterns)
    )


def _split_commands(command: str) -> list[set[str]]:
    """Return the words of each simple command, without quotes and without directories."""
    return [
        {word.strip("\"'").rpartition("/")[2] for word in part.split()}
        for part in re.split(r"[;&|\n()]", command)
    ]
