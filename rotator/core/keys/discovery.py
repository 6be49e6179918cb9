"""What a search of Vault found becomes the targets of a first configuration."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from itertools import takewhile

from rotator.core.formatting import few
from rotator.core.keys.installation import Installation
from rotator.core.keys.marker import Marker, parse_marker
from rotator.core.keys.model import IssuedKey, cause_of_death
from rotator.core.target import parse_customer_ref

_LONGEST = 63
_MOST_TOLD = 10
_OUTSIDE_NAMES = re.compile(r"[^a-z0-9]+")


@dataclass(frozen=True, slots=True)
class Place:
    """A field of a secret that holds a key.

    Attributes:
        secret: the secret's path.
        field: the field's name.
        key_hash: the key's SHA-256.
        alone: the field has no other key, whatever text there is. Only then can it be replaced.
        ends_at: when Vault deletes this version by itself, or None.
    """

    secret: str
    field: str
    key_hash: str
    alone: bool = True
    ends_at: datetime | None = None

    def __str__(self) -> str:
        return f"{self.secret}, field {self.field}"


@dataclass(frozen=True, slots=True)
class FirstTarget:
    """A target for a new configuration, or a group of customers, as an earlier one had it.

    Attributes:
        name: what commands call it.
        secret: the secret's path.
        field: the field's name.
        notes: what a person should know of its key.
        unlimited: whether its key may spend without a limit, or will be made so.
        members: of a group: the secrets whose fields are the customers.
        key: the served key, or one customer's key for a group. Its limit is suggested in a comment.
    """

    name: str
    secret: str
    field: str
    notes: tuple[str, ...] = ()
    unlimited: bool = False
    members: tuple[str, ...] = ()
    key: IssuedKey | None = None


@dataclass(frozen=True, slots=True)
class Discovery:
    """What was found: the targets, and sentences about all of it."""

    targets: tuple[FirstTarget, ...]
    notes: tuple[str, ...]


def discover(
    places: Iterable[Place],
    keys: Mapping[str, IssuedKey],
    installation: Installation | None,
    now: datetime,
) -> Discovery:
    """Return a target for each place that a key of the account fills, except for other rotators' keys.

    Args:
        places: where keys are, and what looks like one.
        keys: the account's, by hash.
        installation: of the state that the configuration will name, or None for a new one.
        now: for what has expired.
    """
    places = sorted(set(places), key=lambda each: (each.secret, each.field))
    found = [each for each in places if each.alone and each.key_hash in keys]
    markers = {each: parse_marker(keys[each.key_hash].name) for each in found}
    ours, others, customers = list[Place](), list[Place](), list[Place]()
    for place in found:
        marker = markers[place]
        if marker is not None and (installation is None or marker.installation != installation.id):
            others.append(place)
        elif marker is not None and parse_customer_ref(marker.target) is not None:
            customers.append(place)
        else:
            ours.append(place)
    names = _names(ours, markers)
    special = {each: tuple(_about(names[each], each, keys[each.key_hash], now)) for each in ours}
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
            FirstTarget(names[place], place.secret, place.field, notes, _is_unlimited(key), key=key)
        )
    told = [f"{names[place]}: {note}." for place in ours for note in special[place]]
    return Discovery(
        tuple(targets),
        (
            *_counted(found, keys),
            *_shared(ours, names),
            *_elsewhere(places, keys, now),
            *_of_others(others, customers, markers),
            *_several(places, keys),
            *told[:_MOST_TOLD],
            *(
                [f"{len(told) - _MOST_TOLD:,} more notes are in the configuration."]
                if told[_MOST_TOLD:]
                else []
            ),
        ),
    )


def to_be_made(secret: str, field: str) -> FirstTarget:
    """Return a target whose first key is still to be made."""
    note = "rotator makes its first key, without a spending limit; `key` sets one"
    return FirstTarget(_slug(secret.split("/")[-1:]), secret, field, (note,), unlimited=True)


# --- names ---------------------------------------------------------------------------------------


def _names(places: Collection[Place], markers: Mapping[Place, Marker | None]) -> dict[Place, str]:
    """Return a name for each place: the one that its ledger has, else its path without what all share.

    If several are alike, they get the engine, the field or a number as well.
    """
    names: dict[Place, str] = {}
    for place in places:
        marker = markers[place]
        if marker is not None and marker.target not in names.values():
            names[place] = marker.target
    left = [each for each in places if each not in names]
    shared = _shared_folders(left)
    for first in (1, 0):
        wanted = {
            each: _slug([*parts[first:1], *parts[1 + shared[parts[0]] :]])
            for each in left
            for parts in [each.secret.split("/")]
        }
        uses = Counter([*wanted.values(), *names.values()])
        names |= {each: name for each, name in wanted.items() if uses[name] == 1}
        left = [each for each in left if each not in names]
    taken = set(names.values())
    for place in left:
        name = _slug([*place.secret.split("/")[1:][-1:], place.field])
        number = 1
        while (tried := name if number == 1 else f"{name[: _LONGEST - 7]}-{number}") in taken:
            number += 1
        names[place] = tried
        taken.add(tried)
    return names


def _shared_folders(places: Iterable[Place]) -> dict[str, int]:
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


def _slug(parts: Iterable[str]) -> str:
    text = _OUTSIDE_NAMES.sub("-", "-".join(parts).lower()).strip("-")
    return text[-_LONGEST:].strip("-") or "key"


# --- what a person should know -------------------------------------------------------------------


def _about(name: str, place: Place, key: IssuedKey, now: datetime) -> Iterable[str]:
    """Yield what is special about a target's key."""
    if key.disabled:
        yield f"its key is disabled, so applications are refused: `rotator rotate {name}` replaces it"
    if key.expires_at is not None and key.expires_at <= now:
        yield f"its key has expired, so applications are refused: `rotator rotate {name}` replaces it"
    elif key.expires_at is not None:
        yield f"its key ends on {_day(key.expires_at)}, and new ones will end, too"
    if place.ends_at is not None:
        yield f"Vault deletes this version on {_day(place.ends_at)} (delete_version_after)"


def _counted(found: Collection[Place], keys: Mapping[str, IssuedKey]) -> Iterable[str]:
    count = len({each.key_hash for each in found})
    if not count:
        yield "No secret has a key of your account yet."
        return
    yield f"{count:,} of the {len(keys):,} keys of your account {_are(count)} in Vault."
    unlimited = {each.key_hash for each in found if _is_unlimited(keys[each.key_hash])}
    if unlimited:
        yield f"{len(unlimited):,} of them {_have(len(unlimited))} no spending limit; `key` in the configuration sets one."


def _shared(places: Collection[Place], names: Mapping[Place, str]) -> Iterable[str]:
    """Yield a sentence for the keys that several targets use."""
    uses: dict[str, list[str]] = {}
    for place in places:
        uses.setdefault(place.key_hash, []).append(names[place])
    shared = [each for each in uses.values() if len(each) > 1]
    for each in shared[:3]:
        yield f"{few(each)} have the same key: `rotator rotate {each[-1]}` gives {each[-1]} its own."
    if shared[3:]:
        yield f"{len(shared) - 3:,} more keys are in several places; the configuration says which."


def _elsewhere(
    places: Iterable[Place], keys: Mapping[str, IssuedKey], now: datetime
) -> Iterable[str]:
    seen = {each.key_hash for each in places}
    working = [key for key in keys.values() if cause_of_death(key, now) is None]
    if count := sum(key.hash not in seen for key in working):
        yield (
            f"{count:,} working {'key is' if count == 1 else 'keys are'} in no current version that was "
            "read: `rotator keys` shows when each was last used."
        )


def _of_others(
    others: Collection[Place], customers: Collection[Place], markers: Mapping[Place, Marker | None]
) -> Iterable[str]:
    if others:
        instances = sorted({marker.instance for each in others if (marker := markers[each])})
        yield (
            f"{_places(others)} {_have(len(others))} a key of another rotator (instance "
            f"{few(instances)}), which goes on replacing it: no target."
        )
    if customers:
        yield (
            f"{_places(customers)} {_have(len(customers))} the key of a customer: no target, "
            "as a [[group]] is for them."
        )


def _several(places: Iterable[Place], keys: Mapping[str, IssuedKey]) -> Iterable[str]:
    """Yield what looks like a key, but cannot be replaced."""
    several = sorted({str(each) for each in places if not each.alone})
    unknown = [each for each in places if each.alone and each.key_hash not in keys]
    if several:
        yield (
            f"{few(several)} {_have(len(several))} several keys: no target. Give each a field of its own: these "
            "copies stop working when their keys are replaced elsewhere."
        )
    if unknown:
        yield (
            f"{_places(unknown)} {_have(len(unknown))} what looks like an OpenRouter key, but your account does "
            "not list it: it was deleted, belongs to another account, or is a management key."
        )


def _is_unlimited(key: IssuedKey) -> bool:
    return key.limits_known and key.limit is None


def _places(places: Collection[Place]) -> str:
    return few([str(each) for each in places])


def _day(at: datetime) -> str:
    return f"{at.day} {at:%B %Y}"


def _are(count: int) -> str:
    return "is" if count == 1 else "are"


def _have(count: int) -> str:
    return "has" if count == 1 else "have"
