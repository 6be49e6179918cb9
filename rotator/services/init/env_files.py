"""Finds the account's keys in ``.env`` files, and decides which secrets will hold them."""

import re
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from rotator.config.generator import DEFAULT_FIELD
from rotator.core.keys.discovery import slugify
from rotator.core.keys.marker import GONE_INSTALLATION_ADVICE, parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.target import ENV_NAME_PATTERN
from rotator.secret import Secret
from rotator.services.common.account_keys import NOT_IN_ACCOUNT, describe_unlisted_key
from rotator.services.common.errors import InvalidRequestError
from rotator.services.common.standalone import StandaloneAccess
from rotator.structs import Frozen
from rotator.wiring.source_files import parse_variables, read_source_file

_COMMENT_START = re.compile(r"(?:^|\s)#")


class KeyAssignment(Frozen):
    """A variable in a file whose value is one of the account's keys."""

    file: Path
    variable: str
    value: Secret
    key_hash: str


class SkippedKey(Frozen):
    """A key that is not imported, but that ``rotator add`` can manage in its file."""

    file: Path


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
) -> Iterator[KeyAssignment | SkippedKey]:
    """Yield the keys that this installation can manage, and warn about each key that is skipped.

    If a variable's value is a key that is not in `keys`, the account's keys by hash, the key is
    sent to OpenRouter to find out what it is. A key that another installation manages is skipped. A
    file without any key gets a warning too.

    Args:
        installation_id: the id of the installation in an existing store, or None.
    """

    def check_owners(hashes: Iterable[str]) -> str | None:
        """Return why none of the keys can be managed, or None if one of them can."""
        problems = [
            _check_owner(keys[key_hash], installation_id)
            if key_hash in keys
            else NOT_IN_ACCOUNT.cause
            for key_hash in hashes
        ]
        return problems[0] if all(problems) else None

    for file, text in texts.items():
        seen: set[str] = set()
        variables = parse_variables(text)
        for variable, value in variables.items():
            if not (hashes := [key.sha256() for key in value.extract_keys()]):
                continue
            seen.update(hashes)
            owner_problem, problem = check_owners(hashes), _check_assignment(variable, value)
            if not problem and hashes[0] not in keys:
                with openrouter.open_issuer() as issuer:
                    owner_problem = describe_unlisted_key(issuer, value.extract_key()).cause
            if owner_problem or problem:
                warn(f"{variable} in {file} is skipped: {owner_problem or problem}")
            if not owner_problem:
                yield (
                    SkippedKey(file) if problem else KeyAssignment(file, variable, value, hashes[0])
                )
        for number, line in enumerate(text.reveal().splitlines(), 1):
            code = Secret(strip_comment(line))
            if not (unassigned := {key.sha256() for key in code.extract_keys()} - seen):
                continue
            seen |= unassigned
            if _is_overridden(code, variables):
                problem = "a later line overrides it"
            elif not (problem := check_owners(sorted(unassigned))):
                problem = "the line is not of the form NAME=value"
                yield SkippedKey(file)
            warn(f"the key on line {number} of {file} is skipped: {problem}")
        if not seen:
            warn(f"{file} assigns no OpenRouter key")


def strip_comment(line: str) -> str:
    """Return a line without its comment. A ``#`` inside a word, as in a URL, starts none."""
    return _COMMENT_START.split(line, maxsplit=1)[0]


def _is_overridden(line: Secret, variables: Container[str]) -> bool:
    """Return whether a line assigns a key to one of `variables`, which has another value."""
    return any(
        name in variables and value.extract_keys() for name, value in parse_variables(line).items()
    )


def drop_second_names(
    assignments: Sequence[KeyAssignment],
    stored: Container[tuple[str, str]],
    warn: Callable[[str], None],
) -> Iterator[KeyAssignment | SkippedKey]:
    """Yield the assignments, but skip all names except one if a file has a key under several.

    Each name would become a target, and after a rotation the application would have two keys, each
    with the full spending limit. The name that most files use is kept, so that they share a target.

    Args:
        stored: the hash and the variable of each key that the store has. These are never skipped.
    """
    uses = Counter((assignment.key_hash, assignment.variable) for assignment in assignments)

    def rank(assignment: KeyAssignment) -> tuple[bool, int, bool]:
        name = (assignment.key_hash, assignment.variable)
        return name in stored, uses[name], assignment.variable == DEFAULT_FIELD

    preferred: dict[tuple[Path, str], KeyAssignment] = {}
    for assignment in sorted(assignments, key=rank, reverse=True):
        preferred.setdefault((assignment.file, assignment.key_hash), assignment)
    for assignment in assignments:
        first = preferred[assignment.file, assignment.key_hash]
        if assignment is first or (assignment.key_hash, assignment.variable) in stored:
            yield assignment
        else:
            warn(
                f"{assignment.variable} in {assignment.file} is skipped: it has the same key as "
                f"{first.variable}"
            )
            yield SkippedKey(assignment.file)


def _check_assignment(variable: str, value: Secret) -> str | None:
    """Return why an assignment cannot be copied, or None."""
    if len(value.extract_keys()) > 1:
        return "it contains several keys"
    # Any other text could be another secret, such as the password in a URL.
    if Secret(value.reveal().removeprefix("Bearer ")).sha256() != value.extract_key().sha256():
        return "it contains other text besides the key"
    if not re.fullmatch(ENV_NAME_PATTERN, variable):
        return "a variable's name may contain only letters, digits and underscores"
    return None


def _check_owner(key: IssuedKey, installation_id: str | None) -> str | None:
    """Return why a key of the account is not this installation's to manage, or None."""
    marker = parse_marker(key.name)
    if marker is None or marker.installation == installation_id:
        return None
    return (
        f"another rotator installation (instance {marker.instance}) manages its key. "
        f"{GONE_INSTALLATION_ADVICE}"
    )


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
