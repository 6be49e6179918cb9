"""The account's keys, as one listing of them shows them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime

from rotator.core.keys.installation import id_of_copy
from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.model.snapshot import Listing, Snapshot
from rotator.engine.context import Context
from rotator.errors import Refused, ServiceError, Unauthorised

_NO_SUCH_WORKSPACE = frozenset({400, 403, 404})
"""Statuses of a definite answer that we have no such workspace: the management key may see only some."""


@dataclass(frozen=True, slots=True)
class Account:
    """A complete listing of some workspaces of the account.

    Attributes:
        at: when the listing was begun.
        keys: all keys, by hash.
        workspaces: what it holds beside the default workspace.
        marked: by target, the hashes of the keys that this installation made for it.
        copies: by target, when a copy of this installation last made a key in its own name.
        left_out: by workspace, why it could not be listed.
    """

    at: datetime
    keys: Mapping[str, IssuedKey]
    workspaces: frozenset[str]
    marked: Mapping[str, tuple[str, ...]]
    copies: Mapping[str, datetime]
    left_out: Mapping[str, ServiceError] = field(default_factory=dict)

    @classmethod
    def of(
        cls,
        at: datetime,
        keys: Mapping[str, IssuedKey],
        workspaces: frozenset[str],
        installation: str,
    ) -> Account:
        """Sort the keys by the target that their markers name."""
        markers = {
            each.hash: marker for each in keys.values() if (marker := parse_marker(each.name))
        }
        names = {(each.installation, each.instance) for each in markers.values()}
        ids = {each for each, instance in names if each == id_of_copy(installation, instance)}
        marked: dict[str, tuple[str, ...]] = {}
        copies: dict[str, datetime] = {}
        for key_hash, marker in markers.items():
            made_at = keys[key_hash].created_at
            if marker.installation == installation:
                marked[marker.target] = (*marked.get(marker.target, ()), key_hash)
            elif marker.installation in ids and made_at is not None:
                copies[marker.target] = max(made_at, copies.get(marker.target, made_at))
        return cls(at, keys, workspaces, marked, copies)

    def part_of(self, snapshot: Snapshot, *, fresh: bool) -> Listing:
        """Return what the listing says of one target."""
        name = snapshot.target.name
        wanted = {*own_keys(snapshot), *self.marked.get(name, ())}
        keys = {each: self.keys[each] for each in wanted if each in self.keys}
        return Listing(keys, fresh, self.at, self.copies.get(name))


def own_keys(snapshot: Snapshot) -> Iterator[str]:
    """Yield the hashes of the keys that the ledger and the secret name."""
    ledger, value = snapshot.stored.ledger, snapshot.secret.value
    if value is not None and value.sha256 is not None:
        yield value.sha256
    if ledger is not None:
        yield from (each.hash for each in (*ledger.known_keys(), *ledger.deleted))
        if ledger.claim is not None and ledger.claim.key is not None:
            yield ledger.claim.key


def list_account(
    context: Context, named: frozenset[str], others: frozenset[str] = frozenset()
) -> Account:
    """List the default workspace and the given ones, beginning now.

    Named ones are left out if OpenRouter does not know them, others for whatever reason.

    Args:
        named: workspaces that targets name.
        others: workspaces of the account in which more may be found; they may be missing.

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
    except Refused as error:
        if error.status not in _NO_SUCH_WORKSPACE:
            raise
        no_default = error  # somebody deleted it
    for workspace in (*sorted(named - default), *sorted(others - named - default)):
        try:
            keys = context.issuer.list_keys(workspace)
        except ServiceError as error:
            if not _can_be_left_out(error, named=workspace in named):
                raise
            left_out[workspace] = error
            continue
        found.update((key.hash, key) for key in keys)
    workspaces = (named | others) - left_out.keys()
    if no_default is not None and not workspaces:
        raise no_default
    account = Account.of(began, found, workspaces, context.identity.installation)
    return replace(account, left_out=left_out)


def _can_be_left_out(error: ServiceError, *, named: bool) -> bool:
    if named:
        return isinstance(error, Refused) and error.status in _NO_SUCH_WORKSPACE
    return not isinstance(error, Unauthorised)
