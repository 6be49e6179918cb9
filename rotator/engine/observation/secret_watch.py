"""Notices what others write into the secrets that applications read.

One call shows whether a secret has another version. Only then it is read, and only the targets whose
field is not what their ledger says are looked at.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from datetime import datetime

from rotator.core.model.snapshot import Snapshot
from rotator.engine.context import Context
from rotator.engine.observation.observe import extract_key
from rotator.ports import SecretMetadata

_VersionId = tuple[int, datetime | None, bool]


class SecretChangeDetector:
    """Remembers when each secret was asked for, and which version was compared."""

    def __init__(self) -> None:
        self._polled_at: dict[str, float] = {}
        self._compared_versions: dict[str, _VersionId] = {}

    def order_for_polling(self, paths: Collection[str]) -> list[str]:
        """Return paths of secrets, beginning with the one that was asked for longest ago."""
        self._polled_at = {each: at for each, at in self._polled_at.items() if each in paths}
        self._compared_versions = {
            each: at for each, at in self._compared_versions.items() if each in paths
        }
        return sorted(paths, key=lambda path: self._polled_at.get(path, float("-inf")))

    def find_changed_targets(
        self, context: Context, path: str, snapshots: Iterable[Snapshot]
    ) -> tuple[str, ...]:
        """Return the targets whose field in a secret is not as it was at their last look.

        Args:
            path: of the secret.
            snapshots: what the last look at each of its targets saw.

        Raises:
            ServiceError: the secret could not be read. It has had its turn.
        """
        self._polled_at[path] = context.clock.monotonic()
        now = context.secrets.metadata(path)
        version = (now.version, now.created_time, now.live)
        new = [each for each in snapshots if not _has_observed_version(each, now)]
        if not new or self._compared_versions.get(path) == version:
            return ()
        fields = context.secrets.read(path).fields
        news: list[str] = []
        for each in new:
            text = extract_key(fields, each.target.secret)
            expected = each.served.value_sha256 if each.served is not None else None
            if (text.sha256() if text is not None else None) != expected:
                news.append(each.target.name)
        if not news:
            self._compared_versions[path] = version
        return tuple(news)


def _has_observed_version(snapshot: Snapshot, now: SecretMetadata) -> bool:
    secret = snapshot.secret
    return secret.is_same_version(now.version, now.created_time) and secret.live is now.live
