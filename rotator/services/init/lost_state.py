"""Recognizes an embedded store whose installation was uninstalled, or whose database was lost."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from rotator.adapters.embedded.secret_store import EmbeddedSecretStore
from rotator.config.parsers import parse_vault_path
from rotator.core.keys.discovery import KeyLocation
from rotator.core.keys.installation import Installation
from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.target import FILE_SUFFIX
from rotator.wiring.source_files import parse_variables, read_source_file


def find_unrecorded_keys(
    store: Path, secrets: EmbeddedSecretStore, keys: Mapping[str, IssuedKey]
) -> Iterator[KeyLocation]:
    """Yield the account's keys in those files of the store that its database has no record of."""
    recorded = set(secrets.list_paths())
    for file in sorted(store.glob(f"*/**/*{FILE_SUFFIX}")):
        path = file.relative_to(store).as_posix().removesuffix(FILE_SUFFIX)
        # A restore keeps outdated copies of the files in `replaced-…`.
        if path in recorded or path.startswith("replaced-") or file.is_symlink():
            continue
        with suppress(OSError, ValueError):  # Such a file cannot be a secret's.
            if parse_vault_path(path) != path:
                continue
            for variable, value in parse_variables(read_source_file(file)).items():
                hashes = [key.sha256() for key in value.extract_keys()]
                if len(hashes) == 1 and hashes[0] in keys:
                    yield KeyLocation(path, variable, hashes[0])


def infer_installation(hashes: Iterable[str], keys: Mapping[str, IssuedKey]) -> Installation | None:
    """Return the installation that created most of a store's keys, or None if rotator made none."""
    markers = (parse_marker(keys[key_hash].name) for key_hash in hashes if key_hash in keys)
    counts = Counter(
        Installation(marker.installation, marker.instance) for marker in markers if marker
    )
    return max(counts, key=counts.__getitem__, default=None)


def find_deleted_files(paths: Iterable[str], secrets: EmbeddedSecretStore) -> set[str]:
    """Return the secrets whose file was deleted on purpose. If all files are gone, they were lost."""
    paths = set(paths)
    missing = {path for path in paths if not os.path.lexists(secrets.locate_file(path))}
    return set() if missing == paths else missing
