"""Notices what others write into the secrets that applications read.

One call shows whether a secret has another version. Only then it is read, and only the targets whose
field is not what their ledger says are looked at.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from datetime import datetime

from rotator.core.model.snapshot import Snapshot
from rotator.engine.context import Context
from rotator.engine.observation.observe import secret_of
from rotator.ports import SecretMetadata

_Version = tuple[int, datetime | None, bool]


class SecretWatch:
    """Remembers when each secret was asked for, and which version was compared."""

    def __init__(self) -> None:
        self._asked_at: dict[str, float] = {}
        self._compared: dict[str, _Version] = {}

    def in_turn(self, paths: Collection[str]) -> list[str]:
        """Return paths of secrets, beginning with the one that was asked for longest ago."""
        self._asked_at = {each: at for each, at in self._asked_at.items() if each in paths}
        self._compared = {each: at for each, at in self._compared.items() if each in paths}
        return sorted(paths, key=lambda path: self._asked_at.get(path, float("-inf")))

    def news(self, context: Context, path: str, seen: Iterable[Snapshot]) -> tuple[str, ...]:
        """Return the targets whose field in a secret is not as it was at their last look.

        Args:
            path: of the secret.
            seen: what the last look at each of its targets saw.

        Raises:
            ServiceError: the secret could not be read. It has had its turn.
        """
        self._asked_at[path] = context.clock.monotonic()
        now = context.secrets.metadata(path)
        version = (now.version, now.created_time, now.live)
        new = [each for each in seen if not _has_seen(each, now)]
        if not new or self._compared.get(path) == version:
            return ()
        fields = context.secrets.read(path).fields
        news: list[str] = []
        for each in new:
            text = secret_of(fields, each.target.secret)
            expected = each.served.value_sha256 if each.served is not None else None
            if (text.sha256() if text is not None else None) != expected:
                news.append(each.target.name)
        if not news:
            self._compared[path] = version
        return tuple(news)


def _has_seen(snapshot: Snapshot, now: SecretMetadata) -> bool:
    secret = snapshot.secret
    return secret.same_version(now.version, now.created_time) and secret.live is now.live
