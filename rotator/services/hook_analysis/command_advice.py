"""Warns about a restart or push command that may not work as a hook."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Protocol

from rotator.adapters.hooks.command import INHERITED_ENV_VARS
from rotator.config.editor import SHELL
from rotator.core.formatting import format_names
from rotator.services.hook_analysis.compose_advice import list_compose_warnings
from rotator.services.hook_analysis.compose_variables import read_project_file
from rotator.services.hook_analysis.hook_commands import (
    SimpleCommand,
    describe_root_risk,
    find_missing_program,
    parse_script,
)

_CONTAINER_VARIABLES = ("DOCKER_*", "COMPOSE_*", "CONTAINER_HOST", "CONTAINER_CONNECTION")
_PROXY_VARIABLES = ("HTTPS_PROXY", "https_proxy")
_VARIABLES_BY_PROGRAM: Mapping[str, tuple[str, ...]] = {
    "aws": ("AWS_*", *_PROXY_VARIABLES),
    "az": ("AZURE_*", *_PROXY_VARIABLES),
    "docker": _CONTAINER_VARIABLES,
    "docker-compose": _CONTAINER_VARIABLES,
    "fly": ("FLY_*", *_PROXY_VARIABLES),
    "flyctl": ("FLY_*", *_PROXY_VARIABLES),
    "gcloud": ("CLOUDSDK_*", "GOOGLE_APPLICATION_CREDENTIALS", *_PROXY_VARIABLES),
    "gh": ("GH_*", "GITHUB_TOKEN", "GITHUB_ENTERPRISE_TOKEN", *_PROXY_VARIABLES),
    "glab": ("GITLAB_HOST", "GITLAB_TOKEN", "GLAB_*", *_PROXY_VARIABLES),
    "heroku": ("HEROKU_*", *_PROXY_VARIABLES),
    "kubectl": ("KUBECONFIG", *_PROXY_VARIABLES),
    "netlify": ("NETLIFY_*", *_PROXY_VARIABLES),
    "pm2": ("PM2_*",),
    "podman": _CONTAINER_VARIABLES,
    "podman-compose": _CONTAINER_VARIABLES,
    "railway": ("RAILWAY_*", *_PROXY_VARIABLES),
    "ssh": ("SSH_AUTH_SOCK",),
    "supervisorctl": (),
    "systemctl": (),
    "vercel": ("VERCEL_*", *_PROXY_VARIABLES),
    "wrangler": ("CLOUDFLARE_*", *_PROXY_VARIABLES),
}
"""The variables that tell a program where to connect and how to log in, as glob patterns."""

_FOREGROUND_COMMAND = re.compile(
    r"""
    (npm|pnpm|yarn|bun)\ (run\ )?(start|dev|serve)
    | (node|bun|python[\d.]*)\ (\S*/)?(app|bot|index|main|server)\.(py|[cm]?js|ts)
    | (python[\d.]*\ -m\ )?(uvicorn|gunicorn|hypercorn|litellm|(flask|streamlit)\ run)
    | (\S+\ )?manage\.py\ runserver | next\ (start|dev) | pm2-runtime | pm2\ logs
    | pm2\ .*--no-daemon | (docker|podman)\ start\ (-a|--attach)
    | (tail|journalctl|(docker|podman)\S*\ (.*\ )?logs)\ (.*\ )?(-f|--follow)
    """,
    re.VERBOSE,
)
_RETURNING_OPTION = re.compile(r"-[a-zA-Z]*d[a-zA-Z]*|-D|--(detach(=true)?|wait|daemon|nostream)")
_ECOSYSTEM_SUFFIXES = frozenset({".js", ".cjs", ".mjs", ".json", ".json5", ".yml", ".yaml"})
_ECOSYSTEM_NAME = re.compile(r"ecosystem|pm2|^process\.")
_ECOSYSTEM_CONTENT = re.compile(r"""\bapps["']?\s*:""")
_SYSTEMD_SUFFIXES = frozenset({".service", ".conf", ".container"})
_SYSTEMD_SECTION = re.compile(r"^\s*\[(Service|Container|Manager)\]", re.MULTILINE)
_SYSTEMD_RELOAD = re.compile(r"daemon-re(load|exec)\b.*[;&\n]\s*\S")
"""A reload that another command follows. One after the restart would come too late."""

PUBLIC_VARIABLE = re.compile(r"\b(VITE|GATSBY|(REACT|VUE)_APP|(NEXT_|NUXT_|EXPO_)?PUBLIC)_\w+")
"""A variable that a web framework's build publishes."""

_SET_BY_SHELL = frozenset({"PWD", "OLDPWD", "IFS", "PPID"})
_COMMAND_SEPARATOR = re.compile(r"[;&|\n()]")
_VARIABLE_REFERENCE = re.compile(r"(?<!\\)\$\{?([A-Za-z_][A-Za-z0-9_]*)")
_VARIABLE_ASSIGNMENT = re.compile(r"(?<![\w$-])([A-Za-z_][A-Za-z0-9_]*)=(?![\"']?\$\{?\1\b)")


class HookRequest(Protocol):
    """What `add` was asked to deliver, and where it runs."""

    @property
    def directory(self) -> Path: ...
    @property
    def files(self) -> Sequence[Path]: ...
    @property
    def restarts(self) -> Sequence[str]: ...
    @property
    def pushes(self) -> Sequence[str]: ...


def list_command_warnings(request: HookRequest, environ: Mapping[str, str]) -> Iterator[str]:
    """Yield each reason why one of the request's commands may fail or do harm as a hook."""
    directory = request.files[0].parent if request.files else request.directory
    files = [str(file) for file in request.files]
    # Restart commands run in order, so one `daemon-reload` also serves the later commands.
    yield from list_restart_warnings("\n".join(request.restarts), files)
    for script in request.pushes or request.restarts:
        yield from _list_script_warnings(script, directory, files, environ)
    for variable in PUBLIC_VARIABLE.finditer("\n".join(request.pushes)):
        if re.search("KEY|TOKEN|SECRET", variable[0]):  # a push may also set other variables
            yield describe_public_variable(variable[0])


def describe_public_variable(variable: str) -> str:
    """Return the warning about a key in a variable that matches `PUBLIC_VARIABLE`."""
    return (
        f"{variable} is a public variable, so a build can give each new key to every visitor: "
        "call OpenRouter from your server instead"
    )


def _list_script_warnings(
    script: str, directory: Path, files: Sequence[str], environ: Mapping[str, str]
) -> Iterator[str]:
    path = choose_hook_path(environ)
    if missing := find_missing_program((*SHELL, script), directory, path):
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
    commands = parse_script(script, directory)
    names = {command.name for command in commands}
    if "source" in names:
        yield "the command runs in `sh`, which may not know `source`: write `. ./FILE` instead"
    if any(map(_uses_current_context, commands)):
        yield (
            "kubectl uses whichever context is current at a rotation, so the command could reach "
            "another cluster: add --context NAME"
        )
    provided = None if names & {".", "source", "eval"} else _list_provided_variables(script)
    for command in commands:
        if warning := describe_foreground_command(command):
            yield warning
        if command.is_compose:
            yield from list_compose_warnings(command, files, environ, provided)
    if os.geteuid() == 0 and (risk := describe_root_risk((*SHELL, script), directory, path)):
        yield risk


def _uses_current_context(command: SimpleCommand) -> bool:
    has_option = any(word.startswith(("--context", "--dry-run")) for word in command.words)
    return command.name == "kubectl" and not has_option


def choose_hook_path(environ: Mapping[str, str]) -> str:
    """Return the current PATH, with each link that ends with the session replaced by its target.

    For example, fnm gives each shell its own link to the selected version of Node.js.
    """
    runtime = environ.get("XDG_RUNTIME_DIR")

    def is_temporary(entry: Path) -> bool:
        return "fnm_multishells" in entry.parts or bool(runtime and entry.is_relative_to(runtime))

    entries = (environ.get("PATH", "").strip() or os.defpath).split(os.pathsep)
    return os.pathsep.join(
        os.path.realpath(entry) if is_temporary(Path(entry)) else entry for entry in entries
    )


def describe_foreground_command(command: SimpleCommand) -> str:
    """Return a warning if a command probably runs until it is stopped, or else ""."""
    words = command.words
    if command.may_be_in_background or any(map(_RETURNING_OPTION.fullmatch, words)):
        return ""
    is_run = command.name in {"docker", "podman"} and words[1:2] == ("run",) and "--rm" not in words
    line = " ".join((command.name, *words[1:], ""))
    known = _FOREGROUND_COMMAND.match(line)
    if is_run or (command.is_compose and "up" in words):
        advice = "Add -d"
    elif known is not None and line[known.end()] == " ":
        advice = "Use a command that returns, such as `systemctl --user restart NAME`"
    else:
        return ""
    return (
        f"{command.name} seems to stay in the foreground. A hook must exit: at its timeout, rotator "
        f"kills the command, and with it an application that the command runs. {advice}"
    )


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
    return file.suffix in _SYSTEMD_SUFFIXES and bool(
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
    available = _list_provided_variables(command)
    return sorted(
        name
        for name, value in environ.items()
        if value and name not in available
        if any(fnmatchcase(name, pattern) for pattern in patterns)
    )


def _list_provided_variables(command: str) -> set[str]:
    return {*INHERITED_ENV_VARS, *_SET_BY_SHELL, *_VARIABLE_ASSIGNMENT.findall(command)}


def _split_commands(command: str) -> list[set[str]]:
    """Return the words of each simple command, without quotes and without directories."""
    return [
        {word.strip("\"'").rpartition("/")[2] for word in part.split()}
        for part in _COMMAND_SEPARATOR.split(command)
    ]
