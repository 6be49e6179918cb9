"""Discovery for `rotator init`: finds keys in secrets, and customer groups in the stored state.

Only the SHA-256 of a key leaves this module, never its plaintext.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from copy import replace
from itertools import islice

from rotator.core.customers.group import CUSTOMER_PLACEHOLDER
from rotator.core.customers.roster import decode_roster
from rotator.core.customers.settings import Customer
from rotator.core.keys.discovery import KeyLocation, ProposedTarget
from rotator.core.keys.model import IssuedKey
from rotator.core.target import SecretRef
from rotator.engine.context import walk_documents
from rotator.engine.observation.ledgers import read_ledger
from rotator.ports import LedgerStore, SecretVersion

_RECOVERED_GROUP_NOTE = (
    "its customers are unchanged; restore the group's plans, `max_limit` and other settings"
)

_CUSTOMER_SAMPLE_SIZE = 5
"""How many customers' keys are compared to infer the limit of their group."""


def find_keys_in_secret(
    path: str, version: SecretVersion, hashes: Collection[str]
) -> Iterator[KeyLocation]:
    """Yield the location of each value in a secret that is, or looks like, an OpenRouter key.

    A field with several keys yields one location for each. A deleted version yields nothing.

    Args:
        path: the secret's path.
        version: the secret's current version.
        hashes: the hashes of the account's keys, which identify keys of any format.
    """
    if version.fields is None:
        return
    for field in version.fields.names():
        if (text := version.fields.get_secret(field)) is None:
            continue
        keys = text.extract_keys() or ((text,) if text.sha256() in hashes else ())
        for key in keys:
            yield KeyLocation(path, field, key.sha256(), len(keys) == 1, version.deletion_time)


def recover_groups(ledgers: LedgerStore, keys: Mapping[str, IssuedKey]) -> Iterable[ProposedTarget]:
    """Return a proposed group for each stored group whose customers have served keys.

    `keys` has the account's keys by hash. Each group's limit is inferred from a few served keys.

    Raises:
        ServiceError: a read failed or was forbidden.
        ValueError: a roster is damaged, or a newer rotator wrote it.
    """
    groups: dict[str, ProposedTarget] = {}
    for document in walk_documents(ledgers, ("groups/",)):
        _, group, path = document.split("/", 2)
        if group in groups:
            groups[group] = replace(groups[group], members=(*groups[group].members, path))
            continue
        customers = decode_roster(ledgers.read(document).document or {}).customers
        served = list(
            islice(_sample_served_keys(ledgers, keys, group, customers), _CUSTOMER_SAMPLE_SIZE)
        )
        if served:
            # Take the most common limit, because one customer's key may have an emergency limit
            # from OpenRouter's console.
            limits = Counter((key.limit, key.limit_reset) for _, key in served)
            secret, key = max(served, key=lambda pair: limits[pair[1].limit, pair[1].limit_reset])
            groups[group] = ProposedTarget(
                group,
                secret.path,
                secret.field,
                (_RECOVERED_GROUP_NOTE,),
                key.limit is None,
                (path,),
                key,
            )
    return groups.values()


def _sample_served_keys(
    ledgers: LedgerStore,
    keys: Mapping[str, IssuedKey],
    group: str,
    customers: Mapping[str, Customer],
) -> Iterator[tuple[SecretRef, IssuedKey]]:
    """Yield the secret path pattern and the served key of customers that have the group's limit.

    If no such customer has a key, one customer with a plan or an individual limit is used instead.

    Customers whose served key is not in `keys` are skipped.
    """
    has_own_limit = {
        name: bool(customer.plan or customer.limit or customer.limit_increase)
        for name, customer in customers.items()
    }
    found_any = False
    for name in sorted(customers, key=has_own_limit.__getitem__):
        if has_own_limit[name] and found_any:
            return
        ledger = read_ledger(ledgers, f"{group}/{name}")
        if ledger is not None and ledger.served is not None and ledger.served.hash in keys:
            before, _, after = f"{ledger.secret.path}/".rpartition(f"/{name}/")
            pattern = f"{before}/{CUSTOMER_PLACEHOLDER}/{after}".strip("/")
            found_any = True
            yield SecretRef(pattern, ledger.secret.field), keys[ledger.served.hash]
