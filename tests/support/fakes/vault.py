"""An in-memory Vault KV v2 for secrets and ledgers, with versions and check-and-set."""

import json
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

from rotator.errors import (
    CheckAndSetConflictError,
    OutcomeUnknownError,
    TooLargeError,
    TransientError,
)
from rotator.ports import LedgerRecord, SecretMetadata, SecretVersion, WrittenVersion
from rotator.secret import SecretFields
from tests.support.fakes.faults import Faults


@dataclass
class StoredVersion:
    """One version of a path. `data` is None once the version has been deleted."""

    data: dict[str, Any] | None
    created_time: datetime
    deletion_time: datetime | None = None


@dataclass
class FakeVault:
    """The contents of a Vault. Direct access bypasses fault injection.

    Attributes:
        now: Vault's clock.
        paths: all versions of each path, starting with version 1.
        max_version_bytes: the size limit of one version. It is lower with Consul storage.
        delete_version_after: how long a new version is kept, by path. "" applies to all paths.
        damaged: paths for which every call fails with HTTP 500.
        on_write: called with the path after each write.
    """

    now: Callable[[], datetime]
    paths: dict[str, list[StoredVersion]] = field(default_factory=dict)
    max_version_bytes: int = 1024 * 1024
    delete_version_after: dict[str, timedelta] = field(default_factory=dict)
    damaged: set[str] = field(default_factory=set)
    on_write: Callable[[str], None] = lambda _: None

    def __post_init__(self) -> None:
        self._lock = threading.Lock()
        self._last_timestamp = datetime.min.replace(tzinfo=UTC)

    def put(self, path: str, data: Mapping[str, Any], cas: int | None = None) -> WrittenVersion:
        """Write a new version. If `cas` is given, it must be the current version number."""
        if path in self.damaged:
            raise OutcomeUnknownError("vault", f"write {path}", "internal error", status=500)
        with self._lock:
            versions = self.paths.setdefault(path, [])
            if cas is not None and cas != len(versions):
                raise CheckAndSetConflictError(
                    "vault", f"write {path}", "check-and-set did not match", status=400
                )
            text = json.dumps(dict(data), separators=(",", ":"))
            if len(text) > self.max_version_bytes - 256 or (
                len(text) > 20_000 and _max_entries(data) > 10_000
            ):
                raise TooLargeError("vault", f"write {path}", "too large", status=500)
            created_time, lifetimes = self._next_timestamp(), self.delete_version_after
            lifetime = min(
                (lifetimes[scope] for scope in ("", path) if scope in lifetimes), default=None
            )
            deletion_time = None if lifetime is None else created_time + lifetime
            versions.append(StoredVersion(json.loads(text), created_time, deletion_time))
            written = WrittenVersion(len(versions), created_time, self.date(), deletion_time)
        self.on_write(path)
        return written

    def read_back(
        self, path: str, data: Mapping[str, Any], version: int
    ) -> tuple[WrittenVersion] | None:
        """Read back a write whose response was lost. Return None if it did not take effect."""
        versions = self.paths.get(path) or []
        if len(versions) != version or versions[-1].data != dict(data):
            return None
        last = versions[-1]
        return (WrittenVersion(version, last.created_time, self.date(), last.deletion_time),)

    def versions(self, path: str) -> list[StoredVersion]:
        """Return the versions of a path as a read sees them, or raise if the path is damaged."""
        if path in self.damaged:
            raise TransientError("vault", f"read {path}", "internal error", status=500)
        return self._expire_versions(path)

    def _expire_versions(self, path: str) -> list[StoredVersion]:
        """Delete the data of expired versions, and return all versions of the path."""
        versions = self.paths.get(path, [])
        for entry in versions:
            if entry.deletion_time is not None and entry.deletion_time <= self.now():
                entry.data = None
        return versions

    def _next_timestamp(self) -> datetime:
        """Return a unique creation time, like Vault's timestamps with nanosecond resolution."""
        self._last_timestamp = max(self.now(), self._last_timestamp + timedelta(microseconds=1))
        return self._last_timestamp

    def current(self, path: str) -> dict[str, Any] | None:
        """Return the current version's data, or None."""
        versions = self._expire_versions(path)
        return versions[-1].data if versions else None

    def date(self) -> datetime:
        """Return the time in whole seconds, as in the ``Date`` header."""
        return self.now().replace(microsecond=0)

    def delete(self, path: str) -> None:
        """Soft-delete the current version."""
        self.destroy(path, len(self.paths[path]))

    def destroy(self, path: str, version: int) -> None:
        """Delete the data of one version. Its version number is not reused."""
        self.paths[path][version - 1].data = None
        self.on_write(path)

    def forget(self, path: str) -> None:
        """Remove a path with all its versions, as deleting the metadata does."""
        self.paths.pop(path, None)
        self.on_write(path)


def _max_entries(value: object) -> int:
    """Return the length of the largest object or array in a JSON value."""
    if not isinstance(value, Mapping | list | tuple):
        return 0
    inner = value.values() if isinstance(value, Mapping) else value
    return max(len(value), *map(_max_entries, inner), 0)


class FakeSecrets:
    """Implements `rotator.ports.SecretStore` over a `FakeVault`, with fault injection."""

    def __init__(self, vault: FakeVault, faults: Faults) -> None:
        self.vault = vault
        self._faults = faults

    def metadata(self, path: str) -> SecretMetadata:
        def fetch() -> SecretMetadata:
            versions = self.vault.versions(path)
            if not versions:
                return SecretMetadata(0, None, self.vault.date(), live=False)
            last = versions[-1]
            return SecretMetadata(
                len(versions),
                last.created_time,
                self.vault.date(),
                last.deletion_time,
                live=last.data is not None,
            )

        return self._faults.call("vault", "metadata", fetch, is_write=False)

    def read(self, path: str, version: int | None = None) -> SecretVersion:
        def fetch() -> SecretVersion:
            versions = self.vault.versions(path)
            number = version or len(versions)
            if not 1 <= number <= len(versions):
                return SecretVersion(0, None, self.vault.date(), fields=None)
            entry = versions[number - 1]
            fields = SecretFields(entry.data) if entry.data is not None else None
            return SecretVersion(
                number, entry.created_time, self.vault.date(), entry.deletion_time, fields=fields
            )

        return self._faults.call("vault", "read", fetch, is_write=False)

    def check_write(self, *_args, **_options) -> None:
        """Pass, because the fake has no permissions."""

    def write(self, path: str, fields: SecretFields, cas: int) -> WrittenVersion:
        data = fields.reveal()
        return self._faults.call(
            "vault",
            "write",
            lambda: self.vault.put(path, data, cas),
            is_write=True,
            read_back=lambda: self.vault.read_back(path, data, cas + 1),
        )


class FakeLedgers:
    """Implements `rotator.ports.LedgerStore` over a `FakeVault`, with fault injection."""

    prefix = "state/"

    def __init__(self, vault: FakeVault, faults: Faults) -> None:
        self.vault = vault
        self._faults = faults

    def read(self, name: str, version: int | None = None) -> LedgerRecord:
        def fetch() -> LedgerRecord:
            versions = self.vault.versions(self.prefix + name)
            number = version or len(versions)
            if not 1 <= number <= len(versions):
                return LedgerRecord(0, None, self.vault.date(), document=None)
            entry = versions[number - 1]
            return LedgerRecord(
                number,
                entry.created_time,
                self.vault.date(),
                entry.deletion_time,
                document=entry.data,
            )

        return self._faults.call("vault", "read_ledger", fetch, is_write=False)

    def write(self, name: str, document: Mapping[str, Any], cas: int) -> WrittenVersion:
        path, data = self.prefix + name, dict(document)
        return self._faults.call(
            "vault",
            "write_ledger",
            lambda: self.vault.put(path, data, cas),
            is_write=True,
            read_back=lambda: self.vault.read_back(path, data, cas + 1),
        )

    def names(self, folder: str) -> tuple[str, ...]:
        def fetch() -> tuple[str, ...]:
            folder_path = self.prefix + folder
            relative_paths = (
                path.removeprefix(folder_path)
                for path in self.vault.paths
                if path.startswith(folder_path)
            )
            return tuple(
                sorted(
                    {
                        name + slash
                        for name, slash, _ in (path.partition("/") for path in relative_paths)
                    }
                )
            )

        return self._faults.call("vault", "list_ledgers", fetch, is_write=False)
