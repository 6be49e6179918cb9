"""Detects out-of-band writes to the secrets that applications read.

One metadata request shows whether a secret has a new version. Only then is its value read, and only
the targets whose field differs from their ledger are reconciled.
"""

from collections.abc import Collection
from datetime import datetime

from rotator.core.model.snapshot import Snapshot
from rotator.engine.context import Context
from rotator.engine.observation.secret_fields import extract_key
from rotator.ports import SecretMetadata

_Comparison = tuple[int, datetime | None, bool, dict[str, str | None]]
"""A version of a secret, and by target, the digest of the key that its field was compared with."""


class SecretChangeDetector:
    """Polls secrets for changes. Tracks when each was polled, and its last harmless version."""

    def __init__(self) -> None:
        self._polled_at: dict[str, float] = {}
        self._compared_versions: dict[str, _Comparison] = {}

    def order_for_polling(self, paths: Collection[str]) -> list[str]:
        """Return the paths, least recently polled first, and forget all other paths."""
        self._polled_at = {
            path: polled_at for path, polled_at in self._polled_at.items() if path in paths
        }
        self._compared_versions = {
            path: version for path, version in self._compared_versions.items() if path in paths
        }
        return sorted(paths, key=lambda path: self._polled_at.get(path, float("-inf")))

    def find_changed_targets(
        self, context: Context, path: str, snapshots: Collection[Snapshot]
    ) -> tuple[str, ...]:
        """Poll one secret, and return the targets whose field does not contain their served key.

        Only targets that have not observed the secret's current version are compared.

        A target without a served key counts if its field has any value. A version in which no field
        differed is not read again while the served keys stay the same.

        Args:
            snapshots: the last snapshot of each target in this secret.

        Raises:
            ServiceError: the secret could not be read.
        """
        # Set before the read, so that a failing secret does not stay at the front of the queue.
        self._polled_at[path] = context.clock.monotonic()
        metadata = context.secrets.metadata(path)
        expected = {
            snapshot.target.name: snapshot.served.value_sha256 if snapshot.served else None
            for snapshot in snapshots
        }
        # An undelete brings back a version that was harmless while its key was still served.
        comparison = (metadata.version, metadata.created_time, metadata.live, expected)
        outdated = [
            snapshot for snapshot in snapshots if not _has_observed_version(snapshot, metadata)
        ]
        if not outdated or self._compared_versions.get(path) == comparison:
            return ()
        fields = context.secrets.read(path).fields
        changed: list[str] = []
        for snapshot in outdated:
            value = extract_key(fields, snapshot.target.secret)
            if (value.sha256() if value is not None else None) != expected[snapshot.target.name]:
                changed.append(snapshot.target.name)
        if not changed:
            # Only other fields changed. A version with changes is not remembered, so that it is
            # reported again until the targets have observed it.
            self._compared_versions[path] = comparison
        return tuple(changed)


def _has_observed_version(snapshot: Snapshot, metadata: SecretMetadata) -> bool:
    """Return whether the snapshot has the secret's current version and deletion state."""
    secret = snapshot.secret
    return (
        secret.is_same_version(metadata.version, metadata.created_time)
        and secret.live is metadata.live
    )
