"""Cache of what keys and targets have spent. `rotator.engine.usage` updates and saves it."""

from __future__ import annotations

import threading

from rotator.core.spending.usage import UsageSnapshot


class UsageCache:
    """The latest usage of the whole account, and that of workspaces that were listed on demand."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._latest: UsageSnapshot | None = None
        self._by_workspace: dict[str | None, UsageSnapshot] = {}

    @property
    def latest(self) -> UsageSnapshot | None:
        """The account's usage as last listed or loaded from Vault, or None if it is unknown."""
        with self._lock:
            return self._latest

    def store(self, usage: UsageSnapshot | None) -> None:
        """Replace the account's cached usage."""
        with self._lock:
            self._latest = usage

    def get_workspace_usage(self, workspace: str | None) -> UsageSnapshot | None:
        """Return the cached usage of a workspace. The default workspace is named None."""
        with self._lock:
            return self._by_workspace.get(workspace)

    def store_workspace_usage(self, workspace: str | None, usage: UsageSnapshot) -> None:
        with self._lock:
            self._by_workspace[workspace] = usage
