"""The account's keys, as one listing of them shows them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime

from rotator.core.keys.installation import derive_copy_id
from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.model.snapshot import Snapshot, TargetListing
from rotator.engine.context import Context
from rotator.errors import RejectedError, ServiceError, UnauthorizedError

_UNKNOWN_WORKSPACE_STATUSES = frozenset({400, 403, 404})
"""Statuses of a definite answer that we have no such workspace: the management key may see only some."""


@dataclass(frozen=True, slots=True)
class AccountListing:
    """A complete listing of some workspaces of the account.

    Attributes:
        started_at: when the listing was begun.
        keys: all keys, by hash.
        workspaces: what it holds beside the default workspace.
        keys_by_target: by target, the hashes of the keys that this installation made for it.
        copy_created_at: by target, when a copy of this installation last made a key in its own name.
        workspace_errors: by workspace, why it could not be listed.
    """

    started_at: datetime
    keys: Mapping[str, IssuedKey]
    workspaces: frozenset[str]
    keys_by_target: Mapping[str, tuple[str, ...]]
    copy_created_at: Mapping[str, datetime]
    workspace_errors: Mapping[str, ServiceError] = field(default_factory=dict)

    @classmethod
    def from_keys(
        cls,
        at: datetime,
        keys: Mapping[str, IssuedKey],
        workspaces: frozenset[str],
        installation: str,
    ) -> AccountListing:
        """Sort the keys by the target that their markers name."""
        markers = {
            each.hash: marker for each in keys.values() if (marker := parse_marker(each.name))
        }
        names = {(each.installation, each.instance) for each in markers.values()}
        ids = {each for each, instance in names if each == derive_copy_id(installation, instance)}
        marked: dict[str, tuple[str, ...]] = {}
        copies: dict[str, datetime] = {}
        for key_hash, marker in markers.items():
            made_at = keys[key_hash].created_at
            if marker.installation == installation:
                marked[marker.target] = (*marked.get(marker.target, ()), key_hash)
            elif marker.installation in ids and made_at is not None:
                copies[marker.target] = max(made_at, copies.get(marker.target, made_at))
        return cls(at, keys, workspaces, marked, copies)

    def for_target(self, snapshot: Snapshot, *, fresh: bool) -> TargetListing:
        """Return what the listing says of one target."""
        name = snapshot.target.name
        wanted = {*iter_target_key_hashes(snapshot), *self.keys_by_target.get(name, ())}
        keys = {each: self.keys[each] for each in wanted if each in self.keys}
        return TargetListing(keys, fresh, self.started_at, self.copy_created_at.get(name))


def iter_target_key_hashes(snapshot: Snapshot) -> Iterator[str]:
    """Yield the hashes of the keys that the ledger and the secret name."""
    ledger, value = snapshot.observed_ledger.ledger, snapshot.secret.value
    if value is not None and value.sha256 is not None:
        yield value.sha256
    if ledger is not None:
        yield from (each.hash for each in (*ledger.list_tracked_keys(), *ledger.deleted))
        if ledger.claim is not None and ledger.claim.key is not None:
            yield ledger.claim.key


def list_account_keys(
    context: Context,
    required_workspaces: frozenset[str],
    optional_workspaces: frozenset[str] = frozenset(),
) -> AccountListing:
    """List the default workspace and the given ones, beginning now.

    Named ones are left out if OpenRouter does not know them, others for whatever reason.

    Args:
        required_workspaces: workspaces that targets name.
        optional_workspaces: workspaces of the account in which more may be found; they may be missing.

    Raises:
        ServiceError: there is no listing, for any other reason.
    """
    found: dict[str, IssuedKey] = {}
    began = context.clock.now()
    left_out: dict[str, ServiceError] = {}
    no_default, default = None, frozenset[str | None]()
    try:
        keys = context.issuer.list_keys(None)
        found = {key.hash: key for key in keys}
        default = frozenset(key.workspace_id for key in keys)
    except RejectedError as error:
        if error.status not in _UNKNOWN_WORKSPACE_STATUSES:
            raise
        no_default = error  # somebody deleted it
    for workspace in (
        *sorted(required_workspaces - default),
        *sorted(optional_workspaces - required_workspaces - default),
    ):
        try:
            keys = context.issuer.list_keys(workspace)
        except ServiceError as error:
            if not _can_skip_workspace(error, is_required=workspace in required_workspaces):
                raise
            left_out[workspace] = error
            continue
        found.update((key.hash, key) for key in keys)
    workspaces = (required_workspaces | optional_workspaces) - left_out.keys()
    if no_default is not None and not workspaces:
        raise no_default
    account = AccountListing.from_keys(began, found, workspaces, context.identity.installation)
    return replace(account, workspace_errors=left_out)


def _can_skip_workspace(error: ServiceError, *, is_required: bool) -> bool:
    if is_required:
        return isinstance(error, RejectedError) and error.status in _UNKNOWN_WORKSPACE_STATUSES
    return not isinstance(error, UnauthorizedError)
