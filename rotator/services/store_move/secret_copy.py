"""Decides which versions of a secret to write to Vault. Nothing here has side effects."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from rotator.adapters.vault.kv import is_same_json
from rotator.core.ledger.model import Ledger
from rotator.ports import SecretVersion
from rotator.secret import SecretFields
from rotator.structs import Frozen


def digest_key(fields: SecretFields | None, field: str) -> str | None:
    """Return the SHA-256 of the key in a field, or None if the field is empty."""
    value = None if fields is None else fields.get_secret(field)
    return None if value is None else value.extract_key().sha256()


class OldValue(Frozen):
    """An old key that `rollback` has to find in an earlier version of the secret.

    Attributes:
        content: only the key's field, as it was when the key was served.
    """

    field: str
    digest: str
    content: SecretFields


class SecretCopy(Frozen):
    """A secret of the old store.

    Attributes:
        current: the fields of its current version.
        old_values: the old keys, oldest first.
        names: the fields that the move owns. Vault's other fields are kept.
    """

    path: str
    current: SecretFields
    old_values: tuple[OldValue, ...]
    names: frozenset[str]

    def find_conflicts(self, existing: SecretFields | None) -> list[str]:
        """Return the fields in which Vault has a value that the move would overwrite.

        `existing` is Vault's current version, or None. Equal values are no conflict, and neither is
        a version that an earlier attempt wrote.
        """
        if self._count_written(existing):
            return []
        current = self.current.reveal()
        return [
            name
            for name, value in self._select(existing).items()
            if name not in current or not is_same_json(value, current[name])
        ]

    def list_writes(self, existing: SecretFields | None) -> list[SecretFields]:
        """Return the versions that Vault still lacks, each with Vault's other fields.

        They are in the order of writing: the old keys, then the current version. Old keys are left
        out for a field that Vault had before the move. The list is empty if the copy is complete.
        """
        fields = {} if existing is None else existing.reveal()
        if written := self._count_written(existing):
            versions = self._list_versions(self.old_values)[written:]
        else:
            # If Vault already serves the current key, an application may be reading it there. An
            # old key must then not become current, however briefly.
            versions = self._list_versions(
                old for old in self.old_values if old.field not in fields
            )
        others = {name: value for name, value in fields.items() if name not in self.names}
        return [SecretFields(others | version) for version in versions]

    def _list_versions(self, old_values: Iterable[OldValue]) -> list[dict[str, Any]]:
        """Return the versions to write, in order: one for each old key, then the current one."""
        current = self.current.reveal()
        return [*(current | old.content.reveal() for old in old_values), current]

    def _count_written(self, existing: SecretFields | None) -> int:
        """Return how many of the versions an earlier attempt has written.

        That is the position of the last version that equals the move's fields in `existing`, or 0.
        """
        if existing is None:
            return 0
        selected, versions = self._select(existing), self._list_versions(self.old_values)
        numbered = enumerate(versions, 1)
        return max(
            (count for count, fields in numbered if is_same_json(selected, fields)), default=0
        )

    def _select(self, existing: SecretFields | None) -> Mapping[str, Any]:
        """Return the revealed fields of Vault's secret that the move owns. None means no secret."""
        fields = {} if existing is None else existing.reveal()
        return {name: value for name, value in fields.items() if name in self.names}


def plan_secret_copy(
    path: str, versions: Sequence[SecretVersion], ledgers: Iterable[Ledger]
) -> SecretCopy:
    """Return what to copy: the current version, and the old keys that a rollback could restore.

    Args:
        versions: the secret's versions, oldest first. The last one must have fields.
        ledgers: the ledgers of the targets in this secret.
    """
    current = versions[-1].fields
    assert current is not None
    names, old_values = set(current.names()), dict[tuple[str, str], OldValue]()
    restorable = set[tuple[str, str]]()
    for ledger in ledgers:
        names.add(ledger.secret.field)
        keys = (key for key in ledger.list_tracked_keys() if not key.compromised)
        restorable |= {(ledger.secret.field, key.value_sha256) for key in keys}
    for version in versions:
        for field, digest in sorted(restorable):
            if digest_key(version.fields, field) == digest != digest_key(current, field):
                assert version.fields is not None
                content = SecretFields({field: version.fields.reveal()[field]})
                old_values[field, digest] = OldValue(field, digest, content)
    return SecretCopy(path, current, tuple(old_values.values()), frozenset(names))
