"""Finds keys in the fields of a secret. Only their SHA-256 leaves this module."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import islice

from rotator.core.customers.group import MEMBER
from rotator.core.customers.roster import decode_roster
from rotator.core.customers.settings import Member
from rotator.core.keys.discovery import FirstTarget, Place
from rotator.core.keys.model import IssuedKey
from rotator.core.target import SecretRef
from rotator.engine.context import documents_in, ledger_name
from rotator.engine.observation.observe import ledger_seen
from rotator.ports import LedgerStore, SecretVersion

_ADD = "its customers continue as they are; add the plans, `max_limit` and what else it had"

_SAMPLE = 5
"""How many customers' keys are compared to find the limit of their group."""


def places_in(path: str, found: SecretVersion, hashes: Collection[str]) -> Iterator[Place]:
    """Yield the fields that hold a key of the account, or what looks like a key of OpenRouter.

    Args:
        path: of the secret.
        found: its current version.
        hashes: of the account's keys.
    """
    if found.fields is None:
        return
    for field in found.fields.names():
        if (text := found.fields.text(field)) is None:
            continue
        keys = text.keys() or ((text,) if text.sha256() in hashes else ())
        for key in keys:
            yield Place(path, field, key.sha256(), len(keys) == 1, found.deletion_time)


def groups_in(ledgers: LedgerStore, keys: Mapping[str, IssuedKey]) -> Iterable[FirstTarget]:
    """Return the groups whose customers have keys, as rotator's data has them.

    Raises:
        ServiceError: Vault could not be asked, or refuses that.
        ValueError: the data is damaged, or a newer rotator wrote it.
    """
    found: dict[str, FirstTarget] = {}
    for document in documents_in(ledgers, ("groups/",)):
        _, group, path = document.split("/", 2)
        if group in found:
            found[group] = replace(found[group], members=(*found[group].members, path))
            continue
        members = decode_roster(ledgers.read(document).document or {}).members
        served = list(islice(_served_keys(ledgers, keys, group, members), _SAMPLE))
        if served:
            # One customer's key may have an emergency limit from the console.
            limits = Counter((key.limit, key.limit_reset) for _, key in served)
            secret, key = max(served, key=lambda pair: limits[pair[1].limit, pair[1].limit_reset])
            found[group] = FirstTarget(
                group, secret.path, secret.field, (_ADD,), key.limit is None, (path,), key
            )
    return found.values()


def _served_keys(
    ledgers: LedgerStore, keys: Mapping[str, IssuedKey], group: str, members: Mapping[str, Member]
) -> Iterator[tuple[SecretRef, IssuedKey]]:
    """Yield the group's secret pattern and the key of customers with the group's limit, or else of one other."""
    has_own = {name: bool(it.plan or it.limit or it.raised) for name, it in members.items()}
    found_any = False
    for name in sorted(members, key=has_own.__getitem__):
        if has_own[name] and found_any:
            return
        ledger = ledger_seen(ledgers.read(ledger_name(f"{group}/{name}"))).ledger
        if ledger is not None and ledger.served is not None and ledger.served.hash in keys:
            before, _, after = f"{ledger.secret.path}/".rpartition(f"/{name}/")
            pattern = f"{before}/{MEMBER}/{after}".strip("/")
            found_any = True
            yield SecretRef(pattern, ledger.secret.field), keys[ledger.served.hash]
