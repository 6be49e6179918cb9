"""Finds the account's keys in ``.env`` files, and decides which secrets will hold them."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from rotator.core.keys.discovery import slugify
from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.target import ENV_NAME_PATTERN
from rotator.errors import ServiceError
from rotator.secret import Secret
from rotator.services.errors import InvalidRequestError
from rotator.services.standalone import StandaloneAccess
from rotator.wiring.source_files import parse_variables, read_source_file


@dataclass(frozen=True, slots=True)
class KeyAssignment:
    """A variable in a file whose value is one of the account's keys."""

    file: Path
    variable: str
    value: Secret
    key_hash: str


def read_env_files(files: Iterable[Path]) -> dict[Path, Secret]:
    """Return the text of each file. A file that is named twice is read once.

    Raises:
        InvalidRequestError: a file cannot be read.
    """
    texts: dict[Path, Secret] = {}
    for file in files:
        try:
            if not any(file.samefile(other) for other in texts):
                texts[file] = read_source_file(file)
        except OSError as error:
            raise InvalidRequestError(
                f"cannot read {file}: {error.strerror}; name the .env files that contain your keys"
            ) from None
    return texts


def find_assignments(
    texts: Mapping[Path, Secret],
    keys: Mapping[str, IssuedKey],
    installation_id: str | None,
    openrouter: StandaloneAccess,
    warn: Callable[[str], None],
) -> Iterator[KeyAssignment]:
    """Yield the keys that can be imported, and warn about everything else that looks like a key.

    A key that is not in `keys`, the account's keys by hash, is sent to OpenRouter to find out what
    it is. A key that another installation manages is skipped. A file without any key gets a warning
    too.

    Args:
        installation_id: the id of the installation in an existing store, or None.
    """
    for file, text in texts.items():
        seen: set[str] = set()
        for variable, value in parse_variables(text).items():
            if not (extracted := value.extract_keys()):
                continue
            seen.update(key.sha256() for key in extracted)
            key = extracted[0]
            if problem := _check_assignment(variable, value) or (
                _check_owner(keys[key.sha256()], installation_id)
                if key.sha256() in keys
                else _describe_unlisted_key(key, openrouter)
            ):
                warn(f"{variable} in {file} is skipped: {problem}")
            else:
                yield KeyAssignment(file, variable, value, key.sha256())
        for number, line in enumerate(text.reveal().splitlines(), 1):
            code = Secret(line.partition("#")[0])
            if unassigned := {key.sha256() for key in code.extract_keys()} - seen:
                seen |= unassigned
                warn(
                    f"the key on line {number} of {file} is skipped: the line is not of the form "
                    "NAME=value, or a later line overrides it"
                )
        if not seen:
            warn(f"{file} assigns no OpenRouter key")


def _check_assignment(variable: str, value: Secret) -> str | None:
    """Return why an assignment cannot be copied, or None."""
    if len(value.extract_keys()) > 1:
        return "it contains several keys; give each key a variable of its own"
    # Any other text could be another secret, such as the password in a URL.
    if Secret(value.reveal().removeprefix("Bearer ")).sha256() != value.extract_key().sha256():
        return "it contains other text besides the key; give the key a variable of its own"
    if not re.fullmatch(ENV_NAME_PATTERN, variable):
        return "a variable's name may contain only letters, digits and underscores"
    return None


def _check_owner(key: IssuedKey, installation_id: str | None) -> str | None:
    """Return why a key of the account is not this installation's to manage, or None."""
    marker = parse_marker(key.name)
    if marker is None or marker.installation == installation_id:
        return None
    return f"another rotator installation (instance {marker.instance}) manages its key"


def _describe_unlisted_key(key: Secret, openrouter: StandaloneAccess) -> str:
    """Return what a key is that the account's key listing does not include.

    Authenticates with the key at OpenRouter to find out. If that request fails, the key is
    described as being outside the account.
    """
    with suppress(ServiceError), openrouter.open_issuer() as issuer:
        caller = issuer.whoami(key)
        if caller is None:
            return "OpenRouter rejects its key, which may be deleted or incomplete"
        if caller.is_management_key:
            return (
                "it is a management key, which rotator cannot rotate. Anyone who can read the "
                "file can create and delete keys with it"
            )
    return "its key is not in the account or the workspaces of the management key"


def group_by_readers(assignments: Iterable[KeyAssignment]) -> list[list[KeyAssignment]]:
    """Return the assignments of each new secret: those that appear in exactly the same files.

    Applications that share a key keep sharing it, and with it the key's spending limit. No
    application gets to read a key that it did not have before.
    """
    copies: dict[tuple[str, str], list[KeyAssignment]] = {}
    for assignment in assignments:
        copies.setdefault((assignment.variable, assignment.value.sha256()), []).append(assignment)
    groups: dict[tuple[Path, ...], list[KeyAssignment]] = {}
    for same in copies.values():
        groups.setdefault(tuple(assignment.file for assignment in same), []).extend(same)
    return list(groups.values())


def suggest_name(file: Path) -> str:
    """Return an application's name: ``billing`` for both ``billing/.env`` and ``billing.env``."""
    words = [word for word in file.name.split(".") if word.lower() not in {"", "env"}]
    is_generic = not words or file.name.startswith(".")
    return slugify([file.parent.name, *words] if is_generic else words)
