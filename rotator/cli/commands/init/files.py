"""The files that ``init`` writes, none of them over another."""

from __future__ import annotations

import os
from itertools import count
from pathlib import Path

import click

from rotator.cli.commands.init.vault_environment import text_in
from rotator.cli.output import say
from rotator.config import parse
from rotator.config.schema import AuditConfig
from rotator.errors import ConfigurationError
from rotator.secret import Secret


def refuse_unusable(file: Path) -> None:
    """Refuse a file that cannot be written, before a long search."""
    if os.path.lexists(file):
        told = f"{file} exists already, and is left as it is: name another file with --config"
        raise click.UsageError(told)
    if not os.access(file.parent, os.W_OK | os.X_OK):
        why = "you may not write there" if file.parent.is_dir() else "there is no such directory"
        raise click.UsageError(f"cannot write {file}: {why}")


def keep_key(key: Secret) -> Path:
    """Write the management key into a file that only its owner can read, and return the file.

    Not beside the configuration, where `git add` would take it.
    """
    folder = Path.home().absolute() / ".config" / "rotator"
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for number in count(1):
        file = folder / ("management-key" if number == 1 else f"management-key-{number}")
        try:
            handle = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except FileExistsError:
            if Secret(text_in(file).strip()).sha256() == key.sha256():
                return file
            continue
        with open(handle, "w", encoding="utf-8") as kept:  # noqa: PTH123 - a descriptor has no path
            kept.write(key.reveal() + "\n")
        return file
    raise AssertionError


def audit_file(file: Path) -> Path:
    usual = AuditConfig().path
    assert usual is not None
    in_system = file.is_relative_to("/etc") and os.access(usual.parent, os.W_OK)
    return usual if in_system else file.with_name("audit.jsonl")


def write_new(file: Path, text: str) -> None:
    """Write the configuration. If that is not possible, print it, so that nothing is lost."""
    try:
        with file.open("x", encoding="utf-8") as new:
            new.write(text)
    except OSError as error:
        for line in text.splitlines():
            say(line, fold=False)
        told = f"{file}: cannot be written: {error.strerror}; the configuration is above"
        raise ConfigurationError((told,)) from None
    parse(text.encode(), file)
