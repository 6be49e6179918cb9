"""What a search of Vault found becomes the targets of a first configuration."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from itertools import takewhile

from rotator.core.formatting import format_names
from rotator.core.keys.installation import Installation
from rotator.core.keys.marker import KeyMarker, parse_marker
from rotator.core.keys.model import IssuedKey, find_invalid_reason
from rotator.core.target import parse_customer_ref

_MAX_TARGET_NAME_CHARS = 63
_MAX_PRINTED_NOTES = 10
_INVALID_NAME_CHARS = re.compile(r"[^a-z0-9]+")


@dataclass(frozen=True, slots=True)
class KeyLocation:
    """A field of a secret that holds a key.

    Attributes:
        secret: the secret's path.
        field: the field's name.
        key_hash: the key's SHA-256.
        is_only_key: the field has no other key, whatever text there is. Only then can it be replaced.
        deletion_time: when Vault deletes this version by itself, or None.
    """

    secret: str
    field: str
    key_hash: str
    is_only_key: bool = True
    deletion_time: datetime | None = None

    def __str__(self) -> str:
        return f"{self.secret}, field {self.field}"


@dataclass(frozen=True, slots=True)
class ProposedTarget:
    """A target for a new configuration, or a group of customers, as an earlier one had it.

    Attributes:
        name: what commands call it.
        secret: the secret's path.
        field: the field's name.
        notes: what a person should know of its key.
        is_unlimited: whether its key may spend without a limit, or will be made so.
        members: of a group: the secrets whose fields are the customers.
        key: the served key, or one customer's key for a group. Its limit is suggested in a comment.
    """

    name: str
    secret: str
    field: str
    notes: tuple[str, ...] = ()
    is_unlimited: bool = False
    members: tuple[str, ...] = ()
    key: IssuedKey | None = None


@dataclass(frozen=True, slots=True)
class DiscoveryResult:
    """What was found: the targets, and sentences about all of it."""

    targets: tuple[ProposedTarget, ...]
    notes: tuple[str, ...]


def propose_targets(
    places: Iterable[KeyLocation],
    keys: Mapping[str, IssuedKey],
    installation: Installation | None,
    now: datetime,
) -> DiscoveryResult:
    """Return a target for each place that a key of the account fills, except for other rotators' keys.

    Args:
        places: where keys are, and what looks like one.
        keys: the account's, by hash.
        installation: of the state that the configuration will name, or None for a new one.
        now: for what has expired.
    """
    places = sorted(set(places), key=lambda each: (each.secret, each.field))
    found = [each for each in places if each.is_only_key and each.key_hash in keys]
    markers = {each: parse_marker(keys[each.key_hash].name) for each in found}
    ours, others, customers = list[KeyLocation](), list[KeyLocation](), list[KeyLocation]()
    for place in found:
        marker = markers[place]
        if marker is not None and (installation is None or marker.installation != installation.id):
            others.append(place)
        elif marker is not None and parse_customer_ref(marker.target) is not None:
            customers.append(place)
        else:
            ours.append(place)
    names = _assign_target_names(ours, markers)
    special = {
        each: tuple(_describe_key_warnings(names[each], each, keys[each.key_hash], now))
        for each in ours
    }
    uses = Counter(each.key_hash for each in ours)
    targets = []
    for place in ours:
        notes, key = special[place], keys[place.key_hash]
        if uses[key.hash] > 1:
            how = f"`rotator rotate {names[place]}` gives it its own"
            notes = (*notes, f"its key is in several places: {how}")
        if _is_unlimited(key):
            notes = (*notes, "its key has no spending limit; `key` sets one")
        targets.append(
            ProposedTarget(
                names[place], place.secret, place.field, notes, _is_unlimited(key), key=key
            )
        )
    told = [f"{names[place]}: {note}." for place in ours for note in special[place]]
    return DiscoveryResult(
        tuple(targets),
        (
            *_describe_key_counts(found, keys),
            *_describe_shared_keys(ours, names),
            *_describe_keys_not_found(places, keys, now),
            *_describe_keys_of_other_owners(others, customers, markers),
            *_describe_unmanageable_fields(places, keys),
            *told[:_MAX_PRINTED_NOTES],
            *(
                [f"{len(told) - _MAX_PRINTED_NOTES:,} more notes are in the configuration."]
                if told[_MAX_PRINTED_NOTES:]
                else []
            ),
        ),
    )


def propose_empty_target(secret: str, field: str) -> ProposedTarget:
    """Return a target whose first key is still to be made."""
    note = "rotator makes its first key, without a spending limit; `key` sets one"
    return ProposedTarget(
        _slugify(secret.split("/")[-1:]), secret, field, (note,), is_unlimited=True
    )


# --- names ---------------------------------------------------------------------------------------


def _assign_target_names(
    places: Collection[KeyLocation], markers: Mapping[KeyLocation, KeyMarker | None]
) -> dict[KeyLocation, str]:
    """Return a name for each place: the one that its ledger has, else its path without what all share.

    If several are alike, they get the engine, the field or a number as well.
    """
    names: dict[KeyLocation, str] = {}
    for place in places:
        marker = markers[place]
        if marker is not None and marker.target not in names.values():
            names[place] = marker.target
    left = [each for each in places if each not in names]
    shared = _count_common_folders(left)
    for first in (1, 0):
        wanted = {
            each: _slugify([*parts[first:1], *parts[1 + shared[parts[0]] :]])
            for each in left
            for parts in [each.secret.split("/")]
        }
        uses = Counter([*wanted.values(), *names.values()])
        names |= {each: name for each, name in wanted.items() if uses[name] == 1}
        left = [each for each in left if each not in names]
    taken = set(names.values())
    for place in left:
        name = _slugify([*place.secret.split("/")[1:][-1:], place.field])
        number = 1
        while (
            tried := name if number == 1 else f"{name[: _MAX_TARGET_NAME_CHARS - 7]}-{number}"
        ) in taken:
            number += 1
        names[place] = tried
        taken.add(tried)
    return names


def _count_common_folders(places: Iterable[KeyLocation]) -> dict[str, int]:
    """Return by engine how many folders all of its places have in common."""
    folders: dict[str, list[list[str]]] = {}
    for place in places:
        mount, *inside = place.secret.split("/")
        folders.setdefault(mount, []).append(inside[:-1])
    same = lambda level: len(set(level)) == 1  # noqa: E731
    return {
        mount: sum(1 for _ in takewhile(same, zip(*each, strict=False)))
        for mount, each in folders.items()
    }


def _slugify(parts: Iterable[str]) -> str:
    text = _INVALID_NAME_CHARS.sub("-", "-".join(parts).lower()).strip("-")
    return text[-_MAX_TARGET_NAME_CHARS:].strip("-") or "key"


# --- what a person should know -------------------------------------------------------------------


def _describe_key_warnings(
    name: str, place: KeyLocation, key: IssuedKey, now: datetime
) -> Iterable[str]:
    """Yield what is special about a target's key."""
    if key.disabled:
        yield f"its key is disabled, so applications are refused: `rotator rotate {name}` replaces it"
    if key.expires_at is not None and key.expires_at <= now:
        yield f"its key has expired, so applications are refused: `rotator rotate {name}` replaces it"
    elif key.expires_at is not None:
        yield f"its key ends on {_format_date(key.expires_at)}, and new ones will end, too"
    if place.deletion_time is not None:
        yield f"Vault deletes this version on {_format_date(place.deletion_time)} (delete_version_after)"


def _describe_key_counts(
    found: Collection[KeyLocation], keys: Mapping[str, IssuedKey]
) -> Iterable[str]:
    count = len({each.key_hash for each in found})
    if not count:
        yield "No secret has a key of your account yet."
        return
    yield f"{count:,} of the {len(keys):,} keys of your account {_is_or_are(count)} in Vault."
    unlimited = {each.key_hash for each in found if _is_unlimited(keys[each.key_hash])}
    if unlimited:
        yield f"{len(unlimited):,} of them {_has_or_have(len(unlimited))} no spending limit; `key` in the configuration sets one."


def _describe_shared_keys(
    places: Collection[KeyLocation], names: Mapping[KeyLocation, str]
) -> Iterable[str]:
    """Yield a sentence for the keys that several targets use."""
    uses: dict[str, list[str]] = {}
    for place in places:
        uses.setdefault(place.key_hash, []).append(names[place])
    shared = [each for each in uses.values() if len(each) > 1]
    for each in shared[:3]:
        yield f"{format_names(each)} have the same key: `rotator rotate {each[-1]}` gives {each[-1]} its own."
    if shared[3:]:
        yield f"{len(shared) - 3:,} more keys are in several places; the configuration says which."


def _describe_keys_not_found(
    places: Iterable[KeyLocation], keys: Mapping[str, IssuedKey], now: datetime
) -> Iterable[str]:
    seen = {each.key_hash for each in places}
    working = [key for key in keys.values() if find_invalid_reason(key, now) is None]
    if count := sum(key.hash not in seen for key in working):
        yield (
            f"{count:,} working {'key is' if count == 1 else 'keys are'} in no current version that was "
            "read: `rotator keys` shows when each was last used."
        )


def _describe_keys_of_other_owners(
    others: Collection[KeyLocation],
    customers: Collection[KeyLocation],
    markers: Mapping[KeyLocation, KeyMarker | None],
) -> Iterable[str]:
    if others:
        instances = sorted({marker.instance for each in others if (marker := markers[each])})
        yield (
            f"{_format_locations(others)} {_has_or_have(len(others))} a key of another rotator (instance "
            f"{format_names(instances)}), which goes on replacing it: no target."
        )
    if customers:
        yield (
            f"{_format_locations(customers)} {_has_or_have(len(customers))} the key of a customer: no target, "
            "as a [[group]] is for them."
        )


def _describe_unmanageable_fields(
    places: Iterable[KeyLocation], keys: Mapping[str, IssuedKey]
) -> Iterable[str]:
    """Yield what looks like a key, but cannot be replaced."""
    several = sorted({str(each) for each in places if not each.is_only_key})
    unknown = [each for each in places if each.is_only_key and each.key_hash not in keys]
    if several:
        yield (
            f"{format_names(several)} {_has_or_have(len(several))} several keys: no target. Give each a field of its own: these "
            "copies stop working when their keys are replaced elsewhere."
        )
    if unknown:
        yield (
            f"{_format_locations(unknown)} {_has_or_have(len(unknown))} what looks like an OpenRouter key, but your account does "
            "not list it: it was deleted, belongs to another account, or is a management key."
        )


def _is_unlimited(key: IssuedKey) -> bool:
    return key.limits_known and key.limit is None


def _format_locations(places: Collection[KeyLocation]) -> str:
    return format_names([str(each) for each in places])


def _format_date(at: datetime) -> str:
    return f"{at.day} {at:%B %Y}"


def _is_or_are(count: int) -> str:
    return "is" if count == 1 else "are"


def _has_or_have(count: int) -> str:
    return "has" if count == 1 else "have"
