"""Daily records of the account's oldest working keys, and their stored form."""

from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from heapq import nsmallest
from typing import Any

from rotator.core.keys.model import IssuedKey, find_invalid_reason
from rotator.core.keys.owner import KeyOwner, KeyRole
from rotator.core.scheduling.timestamps import parse_timestamp
from rotator.redaction import mask_keys
from rotator.structs import Frozen

MAX_RECORDED_KEYS = 20

_MAX_NAME_CHARS = 120
_UNKNOWN_CREATION = datetime.min.replace(tzinfo=UTC)


class RecordedKey(Frozen):
    """What an auditor needs to know about a key, even after its deletion."""

    hash: str
    name: str
    created_at: datetime | None
    owner: KeyOwner

    def age_at(self, at: datetime) -> timedelta | None:
        return None if self.created_at is None else at - self.created_at

    def exceeds(self, max_age: timedelta, at: datetime) -> bool:
        """Return whether the key is older than `max_age` at that time, or of unknown age."""
        return self.created_at is None or at - self.created_at > max_age


class AgeRecord(Frozen):
    """The working keys in one complete listing of the account.

    Attributes:
        oldest: the oldest of them, in order. Keys of unknown age come first.
    """

    at: datetime
    working_count: int
    oldest: tuple[RecordedKey, ...]


def build_age_record(
    keys: Iterable[IssuedKey],
    at: datetime,
    find_owner: Callable[[IssuedKey], KeyOwner],
    max_keys: int = MAX_RECORDED_KEYS,
) -> AgeRecord:
    """Return the record of a complete listing that started at `at`."""
    working = [key for key in keys if find_invalid_reason(key, at) is None]
    oldest = nsmallest(
        max_keys, working, lambda key: (key.created_at or _UNKNOWN_CREATION, key.hash)
    )
    recorded = (
        RecordedKey(
            key.hash, mask_keys(key.name)[:_MAX_NAME_CHARS], key.created_at, find_owner(key)
        )
        for key in oldest
    )
    return AgeRecord(at, len(working), tuple(recorded))


def adds_evidence(record: AgeRecord, stored: Iterable[AgeRecord]) -> bool:
    """Return whether a record is the first of its day, or has an older key than the day's others.

    An older key has been enabled again, for example by a rollback, and may be gone by tomorrow.
    """
    return all(
        _get_earliest_creation(record) < _get_earliest_creation(other)
        for other in stored
        if other.at.date() == record.at.date()
    )


def _get_earliest_creation(record: AgeRecord) -> datetime:
    if not record.oldest:
        return record.at
    return record.oldest[0].created_at or _UNKNOWN_CREATION


def encode_age_records(records: tuple[AgeRecord, ...]) -> dict[str, Any]:
    """Return a month's document. Records refer to keys by position, because most keys recur daily."""
    keys = dict.fromkeys(key for record in records for key in record.oldest)
    positions = {key: position for position, key in enumerate(keys)}
    return {
        "keys": [
            {
                "hash": key.hash,
                "name": key.name,
                "created_at": key.created_at.isoformat() if key.created_at else None,
                "target": key.owner.target,
                "role": str(key.owner.role),
            }
            for key in keys
        ],
        "records": [
            {
                "at": record.at.isoformat(),
                "working": record.working_count,
                "oldest": [positions[key] for key in record.oldest],
            }
            for record in records
        ],
    }


def decode_age_records(document: Mapping[str, Any]) -> tuple[AgeRecord, ...] | None:
    """Decode the output of `encode_age_records`, or return None if the document is damaged."""
    try:
        keys = [_decode_key(fields) for fields in document["keys"]]
        records = tuple(
            AgeRecord(
                _decode_time(fields["at"]),
                int(fields["working"]),
                tuple(keys[position] for position in fields["oldest"]),
            )
            for fields in document["records"]
        )
    except LookupError, TypeError, ValueError, OverflowError:
        return None
    # A record that has lost its keys would pass for that of an empty account.
    is_whole = all(
        len(record.oldest) >= min(record.working_count, MAX_RECORDED_KEYS) for record in records
    )
    return records if is_whole else None


def _decode_key(fields: Mapping[str, Any]) -> RecordedKey:
    created_at = None if fields["created_at"] is None else _decode_time(fields["created_at"])
    target = None if fields["target"] is None else str(fields["target"])
    owner = KeyOwner(KeyRole(fields["role"]), target)
    return RecordedKey(str(fields["hash"]), str(fields["name"]), created_at, owner)


def _decode_time(text: str) -> datetime:
    return parse_timestamp(text).astimezone(UTC)
