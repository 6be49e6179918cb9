"""Warns about a restart or push command that may not work as a hook."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from shutil import which

from rotator.adapters.hooks import INHERITED_ENV_VARS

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

_SHELL_WORDS = frozenset(
    {".", "case", "cd", "command", "eval", "exec", "exit", "export", "for", "if", "read", "set"}
    | {"trap", "ulimit", "umask", "unset", "until", "while"}
)
_SET_BY_SHELL = frozenset({"PWD", "OLDPWD", "IFS", "PPID"})
_COMMAND_SEPARATOR = re.compile(r"[;&|\n()]")
_VARIABLE_REFERENCE = re.compile(r"(?<!\\)\$\{?([A-Za-z_][A-Za-z0-9_]*)")
_VARIABLE_ASSIGNMENT = re.compile(r"(?<![\w$-])([A-Za-z_][A-Za-z0-9_]*)=(?![\"']?\$\{?\1\b)")


def list_restart_warnings(command: str) -> Iterator[str]:
    """Yield a warning for each part of a restart command that may leave the old key in use."""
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
        elif keeps_containers:
            yield (
                "`docker compose up -d` does nothing if only a mounted file has changed, and "
                "with Podman also if only an `env_file` has. In those cases, add --force-recreate"
            )
        elif "pm2" in words and {"restart", "reload"} & words and "--update-env" not in words:
            yield (
                "pm2 keeps the old environment when it restarts an application. Unless the "
                "application reads the file itself, add --update-env"
            )


def find_missing_program(command: str, path: str) -> str | None:
    """Return the program that a command starts with, if it is neither in `path` nor in the shell."""
    first_word = re.match(r"\s*([\w.-]+)(?:\s|$)", command)
    if first_word is None or first_word[1] in _SHELL_WORDS:
        return None
    return None if which(first_word[1], path=path) else first_word[1]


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
    available = {*INHERITED_ENV_VARS, *_SET_BY_SHELL, *_VARIABLE_ASSIGNMENT.findall(command)}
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
        for part in _COMMAND_SEPARATOR.split(command)
    ]
