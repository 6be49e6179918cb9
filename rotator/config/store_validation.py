"""Validation of the settings that the embedded store restricts."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from rotator.config.errors import ConfigProblem
from rotator.config.targets import GroupTable, TargetTable
from rotator.config.toml_positions import KeyPath
from rotator.core.target import ENV_NAME_PATTERN, FILE_SUFFIX, fold_case


def validate_embedded_store(
    store: Path,
    source: Path,
    targets: Mapping[int, TargetTable],
    groups: Mapping[int, GroupTable],
    document: Mapping[str, Any],
) -> Iterator[ConfigProblem]:
    """Yield the errors in a configuration with ``[store]`` that Vault would accept.

    Args:
        store: the store's directory.
        source: the configuration file.
    """
    tables: dict[KeyPath, TargetTable | GroupTable] = {
        **{("target", index): table for index, table in targets.items()},
        **{("group", index): table for index, table in groups.items()},
    }
    for path, table in tables.items():
        if not re.fullmatch(ENV_NAME_PATTERN, table.field):
            yield ConfigProblem(
                (*path, "field"),
                "must be the name of an environment variable, because the embedded store writes "
                "NAME=value files: use letters, digits and underscores",
            )
    spellings: dict[str, str] = {}
    for path, table in tables.items():
        if (first := spellings.setdefault(fold_case(table.secret), table.secret)) != table.secret:
            yield ConfigProblem(
                (*path, "secret"),
                f'differs from "{first}" only in case, and some file systems would give both the '
                "same file: choose another name",
            )
    for index, target in targets.items():
        text = document["target"][index]["secret"]
        if file := _find_mistaken_file(text, store / f"{target.secret}{FILE_SUFFIX}", source):
            yield ConfigProblem(
                ("target", index, "secret"),
                f'must be a name in the store, such as "secret/{target.name}", but names the file '
                f"{file}. To manage the key in that file, remove this target and run "
                f"`rotator add {shlex.quote(str(file))}`",
            )
    for path in _find_vault_references(document, ()):
        yield ConfigProblem(
            path, "refers to Vault, but [store] is used: refer to a file, env or credential"
        )


def _find_mistaken_file(secret: str, stored: Path, source: Path) -> Path | None:
    """Return the existing file that a target's `secret` names if it is read as a file's path.

    The result is None if the secret's own file, `stored`, exists, because an application may be
    using that file.
    """
    file = source.absolute().parent / os.path.expanduser(secret)  # noqa: PTH111 - never raises
    if not os.path.isfile(file):  # noqa: PTH113 - never raises
        return None
    try:
        stored.lstat()
    except FileNotFoundError:
        return file
    except OSError:
        pass  # This user cannot see the store.
    return None


def _find_vault_references(value: object, path: KeyPath) -> Iterator[KeyPath]:
    """Yield the location of each ``{ vault = "…" }`` in a TOML document."""
    if isinstance(value, dict):
        if isinstance(value.get("vault"), str):
            yield path
        for key, inner in value.items():
            yield from _find_vault_references(inner, (*path, key))
    elif isinstance(value, list):
        for index, inner in enumerate(value):
            yield from _find_vault_references(inner, (*path, index))
