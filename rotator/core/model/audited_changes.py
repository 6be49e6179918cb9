"""What rotator has done to keys, according to the audit trail, which survives a store's restore."""

from collections.abc import Mapping
from datetime import datetime

from rotator.core.keys.model import KeyLimit
from rotator.structs import Frozen


class AuditedStop(Frozen, kw_only=True):
    """A key's last change of its limit, with which rotator stopped the key until the reset.

    Attributes:
        whole: the amount that the target's keys had spent together, or None if no warning had it.
        was_unlimited: whether rotator's previous change or creation left the key without a limit.
    """

    limit: KeyLimit
    at: datetime
    whole: float | None = None
    was_unlimited: bool = False


class AuditedChanges(Frozen, eq=False):
    """The hashes of the old keys that rotator has deleted, and the stops by the key's hash."""

    deleted: frozenset[str] = frozenset()
    stops: Mapping[str, AuditedStop] = frozendict()
