"""Validation of the settings that the embedded store restricts."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from rotator.config.errors import ConfigProblem
from rotator.config.targets import GroupTable, TargetTable
from rotator.config.toml_positions import KeyPath
from rotator.core.target import ENV_NAME_PATTERN


def validate_embedded_store(
    targets: Mapping[int, TargetTable], groups: Mapping[int, GroupTable], document: object
) -> Iterator[ConfigProblem]:
    """Yield the errors in a configuration with ``[store]`` that Vault would accept."""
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
    for path in _find_vault_references(document, ()):
        yield ConfigProblem(
            path, "refers to Vault, but [store] is used: refer to a file, env or credential"
        )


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
