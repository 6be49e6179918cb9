"""Vault KV v2 in memory: secrets and ledgers, with check-and-set, versions and times."""

from __future__ import annotations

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
class Entry:
    """One version: its data (None once deleted), when it was written, and when Vault deletes it."""

    data: dict[str, Any] | None
    created_time: datetime
    deletion_time: datetime | None = None


@dataclass
class FakeVault:
    """The documents of a Vault: the truth, without faults.

    Attributes:
        now: Vault's clock.
        paths: by path, all versions, the first is version 1.
        largest: bytes of a version; on Consul fewer.
        delete_version_after: by path, after what time a new version is deleted; "" stands for all.
        damaged: paths that answer every call with an error.
        on_write: called with the path after each write.
    """

    now: Callable[[], datetime]
    paths: dict[str, list[Entry]] = field(default_factory=dict)
    largest: int = 1024 * 1024
    delete_version_after: dict[str, timedelta] = field(default_factory=dict)
    damaged: set[str] = field(default_factory=set)
    on_write: Callable[[str], None] = lambda _: None

    def __post_init__(self) -> None:
        self._lock = threading.Lock()
        self._last = datetime.min.replace(tzinfo=UTC)

    def put(self, path: str, data: Mapping[str, Any], cas: int | None = None) -> WrittenVersion:
        """Write a version, on condition where `cas` is given."""
        if path in self.damaged:
            raise OutcomeUnknownError("vault", f"write {path}", "internal error", status=500)
        with self._lock:
            versions = self.paths.setdefault(path, [])
            if cas is not None and cas != len(versions):
                raise CheckAndSetConflictError(
                    "vault", f"write {path}", "check-and-set did not match", status=400
                )
            text = json.dumps(dict(data), separators=(",", ":"))
            if len(text) > self.largest - 256 or (
                len(text) > 20_000 and _most_entries(data) > 10_000
            ):
                raise TooLargeError("vault", f"write {path}", "too large", status=500)
            made, lives = self._new_instant(), self.delete_version_after
            lifetime = min((lives[each] for each in ("", path) if each in lives), default=None)
            ends = None if lifetime is None else made + lifetime
            versions.append(Entry(json.loads(text), made, ends))
            written = WrittenVersion(len(versions), made, self.date(), ends)
        self.on_write(path)
        return written

    def written(
        self, path: str, data: Mapping[str, Any], version: int
    ) -> tuple[WrittenVersion] | None:
        """Return what a write whose answer was lost did, if exactly this data stands there."""
        versions = self.paths.get(path) or []
        if len(versions) != version or versions[-1].data != dict(data):
            return None
        last = versions[-1]
        return (WrittenVersion(version, last.created_time, self.date(), last.deletion_time),)

    def versions(self, path: str) -> list[Entry]:
        """Return what Vault answers about a path."""
        if path in self.damaged:
            raise TransientError("vault", f"read {path}", "internal error", status=500)
        return self._living(path)

    def _living(self, path: str) -> list[Entry]:
        versions = self.paths.get(path, [])
        for entry in versions:
            if entry.deletion_time is not None and entry.deletion_time <= self.now():
                entry.data = None
        return versions

    def _new_instant(self) -> datetime:
        """Return a time that no version was written at before: Vault counts nanoseconds."""
        self._last = max(self.now(), self._last + timedelta(microseconds=1))
        return self._last

    def current(self, path: str) -> dict[str, Any] | None:
        """Return the current version's data, or None."""
        versions = self._living(path)
        return versions[-1].data if versions else None

    def date(self) -> datetime:
        """Return the time as the ``Date`` header gives it: in whole seconds."""
        return self.now().replace(microsecond=0)

    def delete(self, path: str) -> None:
        """Soft-delete the current version."""
        self.destroy(path, len(self.paths[path]))

    def destroy(self, path: str, version: int) -> None:
        """Delete one version's data; its number stays taken."""
        self.paths[path][version - 1].data = None
        self.on_write(path)

    def forget(self, path: str) -> None:
        """Remove a path with all its versions, as deleting the metadata does."""
        self.paths.pop(path, None)
        self.on_write(path)


def _most_entries(value: object) -> int:
    """Return how many entries the largest object or array has."""
    if not isinstance(value, Mapping | list | tuple):
        return 0
    inner = value.values() if isinstance(value, Mapping) else value
    return max(len(value), *map(_most_entries, inner), 0)


class FakeSecrets:
    """Implements `rotator.ports.SecretStore` over a `FakeVault`, with faults."""

    def __init__(self, vault: FakeVault, faults: Faults) -> None:
        self.vault = vault
        self._faults = faults

    def metadata(self, path: str) -> SecretMetadata:
        def seen() -> SecretMetadata:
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

        return self._faults.call("vault", "metadata", seen, acts=False)

    def read(self, path: str, version: int | None = None) -> SecretVersion:
        def seen() -> SecretVersion:
            versions = self.vault.versions(path)
            number = version or len(versions)
            if not 1 <= number <= len(versions):
                return SecretVersion(0, None, self.vault.date(), fields=None)
            entry = versions[number - 1]
            fields = SecretFields(entry.data) if entry.data is not None else None
            return SecretVersion(
                number, entry.created_time, self.vault.date(), entry.deletion_time, fields=fields
            )

        return self._faults.call("vault", "read", seen, acts=False)

    def write(self, path: str, fields: SecretFields, cas: int) -> WrittenVersion:
        data = fields.reveal()
        return self._faults.call(
            "vault",
            "write",
            lambda: self.vault.put(path, data, cas),
            acts=True,
            settle=lambda: self.vault.written(path, data, cas + 1),
        )


class FakeLedgers:
    """Implements `rotator.ports.LedgerStore` over a `FakeVault`, with faults."""

    prefix = "state/"

    def __init__(self, vault: FakeVault, faults: Faults) -> None:
        self.vault = vault
        self._faults = faults

    def read(self, name: str, version: int | None = None) -> LedgerRecord:
        def seen() -> LedgerRecord:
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

        return self._faults.call("vault", "read_ledger", seen, acts=False)

    def write(self, name: str, document: Mapping[str, Any], cas: int) -> WrittenVersion:
        path, data = self.prefix + name, dict(document)
        return self._faults.call(
            "vault",
            "write_ledger",
            lambda: self.vault.put(path, data, cas),
            acts=True,
            settle=lambda: self.vault.written(path, data, cas + 1),
        )

    def names(self, folder: str) -> tuple[str, ...]:
        def seen() -> tuple[str, ...]:
            inside = self.prefix + folder
            below = (
                each.removeprefix(inside) for each in self.vault.paths if each.startswith(inside)
            )
            return tuple(
                sorted({a + slash for a, slash, _ in (each.partition("/") for each in below)})
            )

        return self._faults.call("vault", "list_ledgers", seen, acts=False)
