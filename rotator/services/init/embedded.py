"""Imports keys from ``.env`` files into an embedded store, and writes a configuration for it."""

import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import replace
from pathlib import Path

from rotator.adapters.embedded.secret_store import EmbeddedSecretStore
from rotator.config import parse
from rotator.config.generator import DEFAULT_FIELD, render_config
from rotator.config.parsers import parse_absolute_path
from rotator.core.formatting import iter_numbered_names
from rotator.core.keys.discovery import (
    KeyLocation,
    ProposedTarget,
    propose_empty_target,
    propose_targets,
)
from rotator.core.keys.installation import Installation
from rotator.core.keys.model import IssuedKey
from rotator.core.target import SecretRef
from rotator.engine.installation import read_installation
from rotator.engine.observation.discovery import find_keys_in_secret, recover_groups
from rotator.engine.observation.ledgers import match_ledger_names, read_ledger
from rotator.ports import LedgerStore
from rotator.secret import Secret, SecretFields
from rotator.services.common.account_keys import warn_about_unreplaceable_keys
from rotator.services.common.clock import current_time
from rotator.services.common.errors import InvalidRequestError
from rotator.services.init.callbacks import InitConsole
from rotator.services.init.env_files import (
    KeyAssignment,
    SkippedKey,
    drop_second_names,
    find_assignments,
    group_by_readers,
    strip_comment,
    suggest_name,
)
from rotator.services.setup.access import OpenRouterAccess
from rotator.services.setup.files import write_config_file
from rotator.services.setup.store import (
    choose_instance,
    find_deleted_files,
    find_unrecorded_keys,
    infer_installation,
    open_store,
    write_secrets,
)
from rotator.structs import Frozen, Mutable, field
from rotator.wiring.source_files import digest_assigned_keys, parse_variables, read_source_file

_FIRST_TARGET_PATH = "secret/app"

_OTHER_FORMATS = frozenset(
    {".cfg", ".ini", ".properties", ".py", ".rb", ".tfvars", ".toml", ".yaml", ".yml"}
)
"""Suffixes of files that can have ``NAME = value`` lines, but do not set environment variables."""

_COMPOSE_FILES = "*compose*.y*ml"


class OnlySkippedKeysError(InvalidRequestError):
    """No key can be imported, but ``rotator add`` can manage the keys in `files`."""

    def __init__(self, files: Iterable[Path]) -> None:
        super().__init__("found no key to import, so nothing was written")
        self.files = tuple(files)


class ImportRequest(Frozen):
    """What to import, and where to write. All paths are absolute.

    Attributes:
        file: the configuration file, which must not exist.
        store: the store's directory, which may exist.
        texts: the content of each ``.env`` file.
    """

    file: Path
    store: Path
    texts: Mapping[Path, Secret]


class Switchover(Frozen):
    """How one application moves to a file of the store.

    Attributes:
        source: the application's own file, or None if the application has no key yet.
        variables: the assignments to remove from `source`.
        file: the file to load instead.
    """

    source: Path | None
    variables: tuple[str, ...]
    file: Path


class ImportResult(Frozen):
    """The targets and groups of the new configuration, and what applications must change.

    Attributes:
        obstacles: why a file must keep its keys, by file. Such a file has no switchover, and needs
            ``rotator add`` instead.
        needs_adoption: whether the store has keys of an installation whose state is gone.
    """

    targets: tuple[ProposedTarget, ...]
    switchovers: tuple[Switchover, ...]
    copied_key_count: int
    obstacles: Mapping[Path, str]
    needs_adoption: bool = False


class _ImportPlan(Mutable):
    """The store as it will be after the import.

    Attributes:
        installation: the installation that the store has already, or None.
        locations: the fields that have a key or will get one.
        new_secrets: the secrets to write, by path.
        destinations: each assignment, with the field that replaces it.
        skipped: the keys that could be managed, but not imported.
        is_state_lost: whether only the names of the store's keys identify `installation`.
    """

    installation: Installation | None
    locations: list[KeyLocation]
    groups: tuple[ProposedTarget, ...] = ()
    new_secrets: dict[str, SecretFields] = field(default_factory=dict)
    destinations: list[tuple[KeyAssignment, SecretRef]] = field(default_factory=list)
    skipped: list[SkippedKey] = field(default_factory=list)
    is_state_lost: bool = False


def validate_store_path(store: Path) -> None:
    """Raise `InvalidRequestError` if the store's directory can be neither used nor created."""
    existing = next(path for path in (store, *store.parents) if os.path.lexists(path))
    if not existing.is_dir():
        raise InvalidRequestError(
            f"{existing} is not a directory: --store takes the store's directory, as in "
            "`rotator init --store ~/.local/share/rotator .env`"
        )
    if not os.access(existing, os.W_OK | os.X_OK):
        raise InvalidRequestError(
            f"you have no permission to write to {existing}: choose another directory for the "
            "store, such as ~/.local/share/rotator"
        )


def import_env_files(
    request: ImportRequest,
    access: OpenRouterAccess,
    keys: Mapping[str, IssuedKey],
    console: InitConsole,
) -> ImportResult:
    """Copy the account's keys into the store, and write a configuration for all of its secrets.

    Returns the configured targets, what applications must change, and the number of copied keys. No
    secret is overwritten, and a key that the store knows is not copied again. The configuration is
    written last, so the same request can be repeated after a failure.

    Also saves a management key that was entered at a prompt. If there are neither files to import
    nor keys in the store, the configuration gets one target for a first key.

    Args:
        keys: the account's keys by hash.

    Raises:
        InvalidRequestError: the files contain no key that can be imported.
        ServiceError: the store cannot be read or written.
        ConfigWriteError: the configuration cannot be written.
    """
    for used in (request.store, request.file, *request.texts):
        try:
            parse_absolute_path(str(used))
        except ValueError as error:
            raise InvalidRequestError(
                f"cannot use {str(used)!r}, because a path {error}: rename it"
            ) from None
    with open_store(request.store, read_only=True) as (secrets, ledgers):
        plan = _plan_import(request, secrets, ledgers, access, keys, console)
        targets = _propose_targets(plan, secrets, request.texts, keys, console.report)
        switchovers = tuple(_list_switchovers(plan, secrets))
        if not targets:
            path = _find_free_path(_FIRST_TARGET_PATH, secrets, plan)
            targets = (propose_empty_target(path, DEFAULT_FIELD),)
            switchovers = (Switchover(None, (DEFAULT_FIELD,), secrets.locate_file(path)),)
    with access.openrouter.open_issuer() as issuer:
        warn_about_unreplaceable_keys(issuer, (new.key for new in targets), console.warn)
    instance = choose_instance(plan.installation, keys)
    initial = access.build_initial_config(request.file, request.store, instance)
    initial = access.save_credentials(initial, console.report)
    text = render_config(replace(initial, targets=targets))
    parse(text.encode(), request.file)  # an unusable path must fail before a key is copied
    write_secrets(request.store, plan.new_secrets, console.warn)
    write_config_file(request.file, text)
    copied = {source.key_hash for source, ref in plan.destinations if ref.path in plan.new_secrets}
    obstacles = _find_obstacles(request.texts, switchovers, plan.skipped)
    possible = tuple(switchover for switchover in switchovers if switchover.source not in obstacles)
    return ImportResult(targets, possible, len(copied), obstacles, plan.is_state_lost)


def _plan_import(
    request: ImportRequest,
    secrets: EmbeddedSecretStore,
    ledgers: LedgerStore,
    access: OpenRouterAccess,
    keys: Mapping[str, IssuedKey],
    console: InitConsole,
) -> _ImportPlan:
    """Read the store, and return a plan that assigns a field to each key in the files.

    Writes nothing. A key that the store already has in a field of the same name keeps that field.
    Raises `InvalidRequestError` if there are files, but no key in them can be imported.
    """
    locations = [
        location
        for path in secrets.list_paths()
        for location in find_keys_in_secret(path, secrets.read(path), keys)
    ]
    deleted = find_deleted_files((location.secret for location in locations), secrets)
    for secret in sorted(deleted):
        console.report(f"{secret} gets no target, because its file in the store was deleted.")
    locations = [location for location in locations if location.secret not in deleted]
    plan = _ImportPlan(read_installation(ledgers), locations)
    if plan.installation is None:
        locations += find_unrecorded_keys(request.store, secrets, keys)
        plan.installation = infer_installation((entry.key_hash for entry in locations), keys)
        plan.is_state_lost = plan.installation is not None
    if plan.installation is not None:
        console.report(
            f"{request.store} contains an existing installation, which the new configuration "
            "continues. Repeat each earlier `rotator add` command, because applications do not get "
            "new keys until then. If the previous configuration had policies, other hooks or "
            "`imported_from` settings, add them again."
        )
        # If the groups cannot be read, `status` later reports the customers that have no group.
        with suppress(ValueError):
            plan.groups = tuple(recover_groups(ledgers, keys))
    # An old key counts too: imported again, it would be served again and never be disabled.
    known = dict(_list_old_keys(ledgers)) | {
        (location.key_hash, location.field): location.secret for location in locations
    }
    installation_id = plan.installation.id if plan.installation is not None else None
    found = list(
        find_assignments(request.texts, keys, installation_id, access.openrouter, console.warn)
    )
    plan.skipped = [key for key in found if isinstance(key, SkippedKey)]
    assignments = [key for key in found if isinstance(key, KeyAssignment)]
    new = []
    for assignment in drop_second_names(assignments, known, console.warn):
        if isinstance(assignment, SkippedKey):
            plan.skipped.append(assignment)
        elif path := known.get((assignment.key_hash, assignment.variable)):
            plan.destinations.append((assignment, SecretRef(path, assignment.variable)))
        else:
            new.append(assignment)
    if request.texts and not new and not plan.destinations:
        if plan.skipped:
            raise OnlySkippedKeysError(dict.fromkeys(key.file for key in plan.skipped))
        raise InvalidRequestError(
            "found no key to import, so nothing was written. To let rotator create a first key, "
            "run the command without a FILE"
        )
    for group in group_by_readers(new):
        path = _find_free_path(f"secret/{suggest_name(group[0].file)}", secrets, plan)
        plan.new_secrets[path] = SecretFields(
            {assignment.variable: assignment.value.reveal() for assignment in group}
        )
        for assignment in group:
            plan.locations.append(KeyLocation(path, assignment.variable, assignment.key_hash))
            plan.destinations.append((assignment, SecretRef(path, assignment.variable)))
    return plan


def _list_old_keys(ledgers: LedgerStore) -> Iterator[tuple[tuple[str, str], str]]:
    """Yield the hash and field of each target's retiring keys, with the target's secret."""
    for name in match_ledger_names(ledgers, "*"):
        ledger = read_ledger(ledgers, name)
        if ledger is not None:
            for key in ledger.retiring:
                yield (key.hash, ledger.secret.field), ledger.secret.path


def _find_free_path(path: str, secrets: EmbeddedSecretStore, plan: _ImportPlan) -> str:
    """Return the path, with a number appended if a secret has it already."""
    return next(
        candidate
        for candidate in iter_numbered_names(path)
        if candidate not in plan.new_secrets
        and not os.path.lexists(secrets.locate_file(candidate))
        and not secrets.metadata(candidate).version
    )


def _propose_targets(
    plan: _ImportPlan,
    secrets: EmbeddedSecretStore,
    texts: Mapping[Path, Secret],
    keys: Mapping[str, IssuedKey],
    report: Callable[[str], None],
) -> tuple[ProposedTarget, ...]:
    """Return a target for each field with a key, and the groups of an existing installation.

    Also passes the notes of the discovery to `report`. Each target lists the files that its key is
    imported from.
    """
    if not plan.locations:
        return plan.groups
    discovery = propose_targets(plan.locations, keys, plan.installation, current_time())
    for note in discovery.notes:
        report(note)
    targets = (
        replace(
            target,
            imported_from=_list_sources(
                target, plan.destinations, texts, secrets.locate_file(target.secret)
            ),
        )
        for target in discovery.targets
    )
    return (*targets, *plan.groups)


def _list_sources(
    target: ProposedTarget,
    destinations: Sequence[tuple[KeyAssignment, SecretRef]],
    texts: Mapping[Path, Secret],
    own_file: Path,
) -> tuple[str, ...]:
    """Return every file that has the target's key, because disabling the key affects them all.

    That includes a file whose assignment was skipped, for example because the key is in a URL.
    It does not include `own_file`, the target's file in the store.
    """
    ref = SecretRef(target.secret, target.field)
    hashes = {assignment.key_hash for assignment, destination in destinations if destination == ref}
    return tuple(
        str(file)
        for file, text in texts.items()
        if hashes & digest_assigned_keys(text) and file.resolve() != own_file.resolve()
    )


def _list_switchovers(plan: _ImportPlan, secrets: EmbeddedSecretStore) -> Iterator[Switchover]:
    """Yield the variables to move, for each source file and each store file that replaces it.

    A source that already is the store's file is skipped.
    """
    variables: dict[tuple[Path, Path], list[str]] = {}
    for assignment, ref in plan.destinations:
        variables.setdefault((assignment.file, secrets.locate_file(ref.path)), []).append(
            assignment.variable
        )
    for (source, file), names in variables.items():
        if source.resolve() != file.resolve():
            yield Switchover(source, tuple(names), file)


def _find_obstacles(
    texts: Mapping[Path, Secret], switchovers: Iterable[Switchover], skipped: Iterable[SkippedKey]
) -> dict[Path, str]:
    """Return why files must keep their keys: a switchover would miss a key, or break a reader."""
    obstacles = {key.file: "it has a key that was skipped" for key in skipped}
    for switchover in switchovers:
        source = switchover.source
        if source and (obstacle := find_obstacle(source, texts[source], switchover.variables)):
            obstacles[source] = obstacle
    return obstacles


def find_obstacle(file: Path, text: Secret, variables: Sequence[str]) -> str | None:
    """Return why `variables` must stay in an application's file, or None if no reason is known."""
    if file.suffix.lower() in _OTHER_FORMATS:
        return "it is not a .env file"
    names = "|".join(map(re.escape, variables))
    for other, value in parse_variables(text).items():
        if reference := re.search(rf"\$\{{?({names})\b", value.reveal()):
            return f"its variable {other} refers to {reference[1]}"
    # Compose fills `environment:` from .env, and prefers even an empty entry to `env_file:`.
    for name, line in _read_compose_lines(file.parent):
        if reference := re.search(rf"\b({names})\b", line):
            return f"{name} refers to {reference[1]}"
    return None


def _read_compose_lines(directory: Path) -> Iterator[tuple[str, str]]:
    """Yield each line of a directory's readable Compose files, with the file's name."""
    for file in sorted(directory.glob(_COMPOSE_FILES)):
        with suppress(OSError):
            for line in read_source_file(file).reveal().splitlines():
                yield file.name, strip_comment(line)
