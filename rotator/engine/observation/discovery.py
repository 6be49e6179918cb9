"""Finds keys in the fields of a secret. Only their SHA-256 leaves this module."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import islice

from rotator.core.customers.group import CUSTOMER_PLACEHOLDER
from rotator.core.customers.roster import decode_roster
from rotator.core.customers.settings import Customer
from rotator.core.keys.discovery import KeyLocation, ProposedTarget
from rotator.core.keys.model import IssuedKey
from rotator.core.target import SecretRef
from rotator.engine.context import ledger_document_name, walk_documents
from rotator.engine.observation.observe import parse_ledger_record
from rotator.ports import LedgerStore, SecretVersion

_RECOVERED_GROUP_NOTE = (
    "its customers continue as they are; add the plans, `max_limit` and what else it had"
)

_CUSTOMER_SAMPLE_SIZE = 5
"""How many customers' keys are compared to find the limit of their group."""


def find_keys_in_secret(
    path: str, found: SecretVersion, hashes: Collection[str]
) -> Iterator[KeyLocation]:
    """Yield the fields that hold a key of the account, or what looks like a key of OpenRouter.

    Args:
        path: of the secret.
        found: its current version.
        hashes: of the account's keys.
    """
    if found.fields is None:
        return
    for field in found.fields.names():
        if (text := found.fields.get_secret(field)) is None:
            continue
        keys = text.extract_keys() or ((text,) if text.sha256() in hashes else ())
        for key in keys:
            yield KeyLocation(path, field, key.sha256(), len(keys) == 1, found.deletion_time)


def recover_groups(ledgers: LedgerStore, keys: Mapping[str, IssuedKey]) -> Iterable[ProposedTarget]:
    """Return the groups whose customers have keys, as rotator's data has them.

    Raises:
        ServiceError: Vault could not be asked, or refuses that.
        ValueError: the data is damaged, or a newer rotator wrote it.
    """
    found: dict[str, ProposedTarget] = {}
    for document in walk_documents(ledgers, ("groups/",)):
        _, group, path = document.split("/", 2)
        if group in found:
            found[group] = replace(found[group], members=(*found[group].members, path))
            continue
        members = decode_roster(ledgers.read(document).document or {}).customers
        served = list(
            islice(_sample_served_keys(ledgers, keys, group, members), _CUSTOMER_SAMPLE_SIZE)
        )
        if served:
            # One customer's key may have an emergency limit from the console.
            limits = Counter((key.limit, key.limit_reset) for _, key in served)
            secret, key = max(served, key=lambda pair: limits[pair[1].limit, pair[1].limit_reset])
            found[group] = ProposedTarget(
                group,
                secret.path,
                secret.field,
                (_RECOVERED_GROUP_NOTE,),
                key.limit is None,
                (path,),
                key,
            )
    return found.values()


def _sample_served_keys(
    ledgers: LedgerStore, keys: Mapping[str, IssuedKey], group: str, members: Mapping[str, Customer]
) -> Iterator[tuple[SecretRef, IssuedKey]]:
    """Yield the group's secret pattern and the key of customers with the group's limit, or else of one other."""
    has_own = {name: bool(it.plan or it.limit or it.limit_increase) for name, it in members.items()}
    found_any = False
    for name in sorted(members, key=has_own.__getitem__):
        if has_own[name] and found_any:
            return
        ledger = parse_ledger_record(ledgers.read(ledger_document_name(f"{group}/{name}"))).ledger
        if ledger is not None and ledger.served is not None and ledger.served.hash in keys:
            before, _, after = f"{ledger.secret.path}/".rpartition(f"/{name}/")
            pattern = f"{before}/{CUSTOMER_PLACEHOLDER}/{after}".strip("/")
            found_any = True
            yield SecretRef(pattern, ledger.secret.field), keys[ledger.served.hash]
