"""Refuses a delivery that would store an empty value, reach another account or block a file."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePath
from shutil import which

from rotator.adapters.hooks.command import INHERITED_ENV_VARS
from rotator.core.formatting import format_names
from rotator.services.common.errors import ChangeRefusedError
from rotator.services.hook_analysis.shell_analysis import (
    InputUse,
    ShellAnalysis,
    analyze_shell_command,
)

_HOOK_FACTS = ("EVENT", "TARGET", "SECRET", "FIELD", "KEY", "VERSION")
_SET_BY_SHELL = ("PWD", "OLDPWD", "IFS", "PPID", "OPTARG", "RANDOM", "UID", "HOSTNAME", "_")
_ALWAYS_SET = frozenset(
    (*INHERITED_ENV_VARS, *_SET_BY_SHELL, *(f"ROTATOR_{fact}" for fact in _HOOK_FACTS))
)

_KEY_ADVICE = 'write "$(cat)", because the key arrives on standard input'
_DISCARDED_INPUT = re.compile(r"\A\s*cat *> */dev/null *(;|&&|\n)")
_TRANSPARENT_COMMAND = re.compile(
    r"(|cd|echo|export|printf|aws secretsmanager|heroku config:set|(doppler|fly|flyctl|gh) secrets? set) "
)
"""A command whose arguments show whether it reads its input. Any other may do so unnoticed."""

_DESTINATION_SETTINGS = (
    ("aws", ("AWS_PROFILE", "AWS_DEFAULT_PROFILE", "AWS_ACCESS_KEY_ID"), ("--profile",)),
    ("aws", ("AWS_REGION", "AWS_DEFAULT_REGION"), ("--region",)),
    ("docker", ("DOCKER_CONTEXT", "DOCKER_HOST"), ("--context", "--host", "-H")),
    ("fly", ("FLY_APP",), ("--app", "-a")),
    ("flyctl", ("FLY_APP",), ("--app", "-a")),
    ("gcloud", ("CLOUDSDK_CORE_PROJECT", "CLOUDSDK_ACTIVE_CONFIG_NAME"), ("--project",)),
    ("gh", ("GH_HOST",), ()),
    ("gh", ("GH_REPO",), ("--repo", "-R", "--org", "-o")),
    ("helm", ("KUBECONFIG",), ("--kubeconfig",)),
    ("heroku", ("HEROKU_APP",), ("--app", "-a")),
    ("kubectl", ("KUBECONFIG",), ("--kubeconfig", "--dry-run")),
    ("vault", ("VAULT_ADDR",), ("-address",)),
    ("vault", ("VAULT_NAMESPACE",), ("-namespace", "-ns")),
    ("wrangler", ("CLOUDFLARE_ACCOUNT_ID",), ()),
)
"""A program, the variables that choose one part of its destination, and the options that make those
variables irrelevant.
"""


def require_safe_pushes(
    pushes: Iterable[str], environ: Mapping[str, str], *, has_store_file: bool
) -> None:
    """Raise `ChangeRefusedError` if a push would store an empty value, or reach another account.

    Args:
        has_store_file: whether hooks get ``ROTATOR_FILE``, as they do with the embedded store.
    """
    available = _ALWAYS_SET | {"ROTATOR_FILE"} if has_store_file else _ALWAYS_SET
    problems = (_describe_harm(script, environ, available) for script in pushes)
    if found := tuple(filter(None, problems)):
        raise ChangeRefusedError(*found)


def _describe_harm(script: str, environ: Mapping[str, str], available: frozenset[str]) -> str:
    """Return why a push command is refused, with what works instead, or ""."""
    analysis = analyze_shell_command(script)
    if harm := _describe_lost_key(script, analysis):
        return harm
    programs = {command[0] for command in analysis.commands}
    if "source" in programs and _is_sh_dash(environ):
        return f"`{script}` runs in `sh`, which has no `source` here: write `. ./FILE` instead"
    if programs & {".", "source", "eval"}:
        return ""  # it may set any variable
    unset = analysis.expanded - analysis.assigned - available
    if name := min(unset & analysis.passed, default=""):
        return (
            f"`{script}` would use an empty ${name}, because an assignment before a program does "
            f"not apply to arguments: write `export {name}=VALUE; COMMAND`"
        )
    if unset:
        advice = "" if analysis.reads else f". If you mean the key, {_KEY_ADVICE}"
        return (
            f"hooks do not get {format_names(sorted(unset), 10)}, so `{script}` would use an empty "
            "value. Write the value itself, or load variables from a file, as in "
            f"`set -a; . ~/deploy.env; COMMAND`{advice}"
        )
    names = _list_lost_destination_variables(analysis, environ)
    if not names:
        return ""
    cause = f"hooks do not get {format_names(names)}, so the push could reach another destination"
    if "AWS_ACCESS_KEY_ID" in names:  # a credential must not get into the configuration
        return f"{cause}: name the account with `aws --profile NAME`"
    settings = " ".join(f"{name}={shlex.quote(environ[name])}" for name in names)
    return f"{cause}: use --push {shlex.quote(f'export {settings}; {script}')}"


def _describe_lost_key(script: str, analysis: ShellAnalysis) -> str:
    """Return why the key would not get from standard input to a destination, or ""."""
    if analysis.reads > 1:
        return (
            f"`{script}` reads the key twice, so its second destination would get an empty value. "
            "Give each destination its own --push, or begin with `key=$(cat);` and put "
            '`printf %s "$key" |` before each reader'
        )
    if InputUse.NEEDS_NEWLINE in analysis.input_use:
        return (
            f"`read` would fail in `{script}`, because the key has no final newline: "
            "write `key=$(cat)` instead"
        )
    if InputUse.READS_AFTER_DRAIN in analysis.input_use:
        return (
            f"ssh would consume the key in `{script}`, so the destination would get an empty "
            "value: write `ssh -n` where the remote command does not need the key"
        )
    rest = analyze_shell_command(_DISCARDED_INPUT.sub("", script))
    is_known = all(_TRANSPARENT_COMMAND.match(" ".join((*words, ""))) for words in rest.commands)
    may_get_key = rest.reads or not is_known or "ROTATOR_FILE" in script
    if "ROTATOR_KEY" in rest.expanded and not may_get_key:
        return f"`{script}` would send the key's hash: instead of $ROTATOR_KEY, {_KEY_ADVICE}"
    return ""


def _is_sh_dash(environ: Mapping[str, str]) -> bool:
    shell = which("sh", path=environ.get("PATH"))
    return shell is not None and PurePath(os.path.realpath(shell)).name == "dash"


def _list_lost_destination_variables(
    analysis: ShellAnalysis, environ: Mapping[str, str]
) -> list[str]:
    """Return the variables with which the operator's shell chooses a program's destination."""
    names = (
        name
        for program, variables, options in _DESTINATION_SETTINGS
        for command in analysis.commands
        if command[0] == program and not _has_option(command, options)
        if (analysis.assigned | analysis.passed).isdisjoint(variables)
        for name in variables
        if environ.get(name)
    )
    return list(dict.fromkeys(names))


def _has_option(command: Sequence[str], options: tuple[str, ...]) -> bool:
    return any(word.startswith(options) for word in command)


def require_loadable_files(files: Iterable[str], *, has_hook: bool) -> None:
    """Raise `ChangeRefusedError` if direnv would block a rewritten file, and no hook follows."""
    for file in files:
        if PurePath(file).name == ".envrc" and not has_hook:
            raise ChangeRefusedError(
                f"direnv would block {file} after each rotation: move the key to .env, load that "
                "with `dotenv` in .envrc, and add .env instead. Or use --restart 'direnv allow', "
                "which also approves any other change to the file"
            )
