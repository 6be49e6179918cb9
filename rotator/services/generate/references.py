"""Finds the secret references in a configuration."""

from __future__ import annotations

from collections.abc import Iterator

from rotator.config import Config, SecretSource
from rotator.config.schema import ConfigTable
from rotator.config.toml_positions import KeyPath


def find_secret_references(config: Config) -> dict[KeyPath, SecretSource]:
    """Return each secret reference that the file contains, by the path of its setting."""
    tables = {
        "openrouter": config.openrouter,
        "vault": config.vault,
        "http": config.http,
        "notify": config.notify,
        "hook": config.hooks,
    }
    return dict(entry for name, table in tables.items() for entry in _search(table, (name,)))


def format_setting(path: KeyPath) -> str:
    """Return a setting's name for messages, such as ``notify.to.1``. Indexes count from 1."""
    return ".".join(str(key + 1) if isinstance(key, int) else key for key in path)


def _search(value: object, path: KeyPath) -> Iterator[tuple[KeyPath, SecretSource]]:
    """Yield each secret reference in or below `value`, whose own path is `path`. Skips defaults."""
    if isinstance(value, SecretSource):
        yield path, value
    elif isinstance(value, ConfigTable):
        for name, setting in value:
            if name in value.model_fields_set:
                yield from _search(setting, (*path, name))
    elif isinstance(value, tuple):
        for index, element in enumerate(value):
            yield from _search(element, (*path, index))
