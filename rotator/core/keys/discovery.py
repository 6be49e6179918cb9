"""Proposal of targets for `rotator init`, from the keys that a search of the store found."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime
from itertools import takewhile

from rotator.core.formatting import format_names, iter_numbered_names
from rotator.core.keys.installation import Installation
from rotator.core.keys.marker import GONE_INSTALLATION_ADVICE, KeyMarker, parse_marker
from rotator.core.keys.model import IssuedKey, find_invalid_reason
from rotator.core.target import parse_customer_ref
from rotator.structs import Frozen

_MAX_TARGET_NAME_CHARS = 63
_MAX_PRINTED_NOTES = 10
_INVALID_NAME_CHARS = re.compile(r"[^a-z0-9]+")


class KeyLocation(Frozen):
    """A secret field that contains something that looks like an OpenRouter key.

    Attributes:
        secret: the secret's path.
        field: the field's name.
        key_hash: the key's SHA-256.
        is_only_key: whether the field contains no other key. It may contain other text. rotator can
            replace the key only if it is the only one.
        deletion_time: when Vault will delete this version automatically, or None.
    """

    secret: str
    field: str
    key_hash: str
    is_only_key: bool = True
    deletion_time: datetime | None = None

    def __str__(self) -> str:
        return f"{self.secret}, field {self.field}"


class ProposedTarget(Frozen):
    """A target for a generated configuration, or a customer group recovered from existing state.

    Attributes:
        name: the target's or group's name.
        secret: the secret's path.
        field: the field's name.
        notes: remarks about the key, which become comments in the configuration.
        is_unlimited: whether the key has no spending limit, or will be created without one.
        members: for a group, the paths of its customer lists.
        key: the served key, or one customer's key for a group. Its limit is suggested in a comment.
        imported_from: the ``.env`` files that have the key.
    """

    name: str
    secret: str
    field: str
    notes: tuple[str, ...] = ()
    is_unlimited: bool = False
    members: tuple[str, ...] = ()
    key: IssuedKey | None = None
    imported_from: tuple[str, ...] = ()


class DiscoveryResult(Frozen):
    """The proposed targets, and the summary sentences to print."""

    targets: tuple[ProposedTarget, ...]
    notes: tuple[str, ...]


def propose_targets(
    locations: Iterable[KeyLocation],
    keys: Mapping[str, IssuedKey],
    installation: Installation | None,
    now: datetime,
) -> DiscoveryResult:
    """Return a proposed target for each field with exactly one key, which the account lists.

    The result also has the summary sentences to print. Keys of other installations and keys of
    customers get no target, only a note.

    Args:
        locations: every field that contains something that looks like a key.
        keys: the account's keys, by hash.
        installation: the existing installation that the configuration will use, or None for a new
            one.
        now: the current time, to detect expired keys.
    """
    locations = sorted(set(locations), key=lambda location: (location.secret, location.field))
    in_account = [
        location for location in locations if location.is_only_key and location.key_hash in keys
    ]
    markers = {location: parse_marker(keys[location.key_hash].name) for location in in_account}
    ours = list[KeyLocation]()
    others = list[KeyLocation]()
    customers = list[KeyLocation]()
    for location in in_account:
        marker = markers[location]
        if marker is not None and (installation is None or marker.installation != installation.id):
            others.append(location)
        elif marker is not None and parse_customer_ref(marker.target) is not None:
            customers.append(location)
        else:
            ours.append(location)
    names = _assign_target_names(ours, markers)
    warnings = {
        location: tuple(
            _describe_key_warnings(names[location], location, keys[location.key_hash], now)
        )
        for location in ours
    }
    use_counts = Counter(location.key_hash for location in ours)
    targets = []
    for location in ours:
        notes = warnings[location]
        key = keys[location.key_hash]
        if use_counts[key.hash] > 1:
            advice = f"`rotator rotate {names[location]}` gives it {_describe_separate_key(key)}"
            notes = (*notes, f"its key is shared with other targets: {advice}")
        if _is_unlimited(key):
            notes = (*notes, "its key has no spending limit; set one with `key`")
        targets.append(
            ProposedTarget(
                names[location], location.secret, location.field, notes, _is_unlimited(key), key=key
            )
        )
    warning_lines = [
        f"{names[location]}: {note}." for location in ours for note in warnings[location]
    ]
    printed_lines = warning_lines[:_MAX_PRINTED_NOTES]
    if omitted := warning_lines[_MAX_PRINTED_NOTES:]:
        printed_lines.append(f"{len(omitted):,} more notes are in the configuration.")
    return DiscoveryResult(
        tuple(targets),
        (
            *_describe_key_counts(in_account, keys),
            *_describe_shared_keys(ours, names, keys),
            *_describe_keys_not_found(locations, keys, now),
            *_describe_keys_of_other_owners(others, customers, markers),
            *_describe_unmanageable_fields(locations, keys),
            *printed_lines,
        ),
    )


def propose_empty_target(secret: str, field: str) -> ProposedTarget:
    """Propose a target for a field that has no key yet, so that rotator creates the first one."""
    note = "rotator creates its first key without a spending limit; set one with `key`"
    return ProposedTarget(
        slugify(secret.split("/")[-1:]), secret, field, (note,), is_unlimited=True
    )


# --- names ---------------------------------------------------------------------------------------


def _assign_target_names(
    locations: Collection[KeyLocation], markers: Mapping[KeyLocation, KeyMarker | None]
) -> dict[KeyLocation, str]:
    """Return a unique target name for each location.

    The name in the key's marker comes first, because a ledger exists under that name. Otherwise the
    name is the path without its mount and without the folders that all paths share. Names that
    would collide get the mount, and then the field and a number.
    """
    names: dict[KeyLocation, str] = {}
    for location in locations:
        marker = markers[location]
        if marker is not None and marker.target not in names.values():
            names[location] = marker.target
    unnamed = [location for location in locations if location not in names]
    common_depth = _count_common_folders(unnamed)
    # Try names without the mount first, then with it.
    for mount_slice_start in (1, 0):
        candidates = {
            location: slugify([*parts[mount_slice_start:1], *parts[1 + common_depth[parts[0]] :]])
            for location in unnamed
            for parts in [location.secret.split("/")]
        }
        use_counts = Counter([*candidates.values(), *names.values()])
        names |= {location: name for location, name in candidates.items() if use_counts[name] == 1}
        unnamed = [location for location in unnamed if location not in names]
    taken = set(names.values())
    for location in unnamed:
        name = slugify([*location.secret.split("/")[1:][-1:], location.field])
        numbered = iter_numbered_names(name, _MAX_TARGET_NAME_CHARS - 7)
        names[location] = next(candidate for candidate in numbered if candidate not in taken)
        taken.add(names[location])
    return names


def _count_common_folders(locations: Iterable[KeyLocation]) -> dict[str, int]:
    """Return, for each mount, how many leading folders all of its locations have in common."""
    folders: dict[str, list[list[str]]] = {}
    for location in locations:
        mount, *path_parts = location.secret.split("/")
        folders.setdefault(mount, []).append(path_parts[:-1])
    is_common = lambda level: len(set(level)) == 1  # noqa: E731
    return {
        mount: sum(1 for _ in takewhile(is_common, zip(*folder_lists, strict=False)))
        for mount, folder_lists in folders.items()
    }


def slugify(parts: Iterable[str]) -> str:
    """Join path parts into a valid target name. If it is too long, its end is kept.

    The name is "key" if the parts contain no ASCII letter or digit.
    """
    text = _INVALID_NAME_CHARS.sub("-", "-".join(parts).lower()).strip("-")
    return text[-_MAX_TARGET_NAME_CHARS:].strip("-") or "key"


# --- notes for the operator ----------------------------------------------------------------------


def _describe_key_warnings(
    name: str, location: KeyLocation, key: IssuedKey, now: datetime
) -> Iterable[str]:
    """Yield warnings if a target's key is disabled or expires, or Vault will delete its secret."""
    if key.disabled:
        yield f"its key is disabled, so requests are rejected: `rotator rotate {name}` replaces it"
    if key.expires_at is not None and key.expires_at <= now:
        yield f"its key has expired, so requests are rejected: `rotator rotate {name}` replaces it"
    elif key.expires_at is not None:
        yield f"its key expires on {_format_date(key.expires_at)}, and its replacements will expire too"
    if location.deletion_time is not None:
        yield f"Vault deletes this version on {_format_date(location.deletion_time)} (delete_version_after)"


def _describe_key_counts(
    locations: Collection[KeyLocation], keys: Mapping[str, IssuedKey]
) -> Iterable[str]:
    """Yield how many of the account's keys were found, and how many of those have no limit."""
    count = len({location.key_hash for location in locations})
    if not count:
        yield "No secret contains a key of your account yet."
        return
    if len(keys) == 1:
        yield "Found the only key of your account."
    else:
        yield f"{count:,} of the {len(keys):,} keys of your account {_is_or_are(count)} in the secrets that were searched."
    unlimited = {
        location.key_hash for location in locations if _is_unlimited(keys[location.key_hash])
    }
    if unlimited:
        subject = "It" if count == 1 else f"{len(unlimited):,} of them"
        yield f"{subject} {_has_or_have(len(unlimited))} no spending limit; set one with `key` in the configuration."


def _describe_shared_keys(
    locations: Collection[KeyLocation],
    names: Mapping[KeyLocation, str],
    keys: Mapping[str, IssuedKey],
) -> Iterable[str]:
    """Yield a sentence for each of the first three keys that targets share, and count the rest."""
    targets_by_key: dict[str, list[str]] = {}
    for location in locations:
        targets_by_key.setdefault(location.key_hash, []).append(names[location])
    shared = [(key_hash, targets) for key_hash, targets in targets_by_key.items() if targets[1:]]
    for key_hash, targets in shared[:3]:
        yield (
            f"{format_names(targets)} have the same key: `rotator rotate {targets[-1]}` gives "
            f"{targets[-1]} {_describe_separate_key(keys[key_hash])}."
        )
    if shared[3:]:
        yield f"{len(shared) - 3:,} more keys are shared between targets; see the notes in the configuration."


def _describe_separate_key(key: IssuedKey) -> str:
    """Return what a target gets if it stops sharing a key. Each new key inherits the limit."""
    if key.limit is None:
        return "a separate key"
    return "a separate key with its own spending limit, so together they can spend more"


def _describe_keys_not_found(
    locations: Iterable[KeyLocation], keys: Mapping[str, IssuedKey], now: datetime
) -> Iterable[str]:
    """Yield how many valid keys of the account the search did not find, if any."""
    found_hashes = {location.key_hash for location in locations}
    valid_keys = [key for key in keys.values() if find_invalid_reason(key, now) is None]
    if count := sum(key.hash not in found_hashes for key in valid_keys):
        yield (
            f"{count:,} active {'key was' if count == 1 else 'keys were'} not found by the search: "
            "`rotator keys` shows when each key was last used."
        )


def _describe_keys_of_other_owners(
    others: Collection[KeyLocation],
    customers: Collection[KeyLocation],
    markers: Mapping[KeyLocation, KeyMarker | None],
) -> Iterable[str]:
    """Yield why fields with keys of other installations, or of customers, get no target."""
    if others:
        instances = sorted(
            {marker.instance for location in others if (marker := markers[location])}
        )
        yield (
            f"{_format_locations(others)} {_has_or_have(len(others))} a key that another rotator installation "
            f"manages (instance {format_names(instances)}), so no target was added. {GONE_INSTALLATION_ADVICE}."
        )
    if customers:
        yield (
            f"{_format_locations(customers)} {_has_or_have(len(customers))} the key of a customer. No target was added, "
            "because customers belong in a [[group]]."
        )


def _describe_unmanageable_fields(
    locations: Iterable[KeyLocation], keys: Mapping[str, IssuedKey]
) -> Iterable[str]:
    """Yield why fields with several keys, or with a key that the account lacks, get no target."""
    several = sorted({str(location) for location in locations if not location.is_only_key})
    unknown = [
        location for location in locations if location.is_only_key and location.key_hash not in keys
    ]
    if several:
        yield (
            f"{format_names(several)} {_has_or_have(len(several))} several keys, so no target was added. "
            "Move each key to a field of its own: these copies stop working when the keys are rotated."
        )
    if unknown:
        yield (
            f"{_format_locations(unknown)} {_has_or_have(len(unknown))} what looks like an OpenRouter key, but your account does "
            "not list it: it was deleted, belongs to another account, or is a management key."
        )


def _is_unlimited(key: IssuedKey) -> bool:
    """Return whether a key is known to have no spending limit."""
    return key.limits_known and key.limit is None


def _format_locations(locations: Collection[KeyLocation]) -> str:
    """Return the first locations and a count of the rest, such as ``a, b, c and 4 more``."""
    return format_names([str(location) for location in locations])


def _format_date(at: datetime) -> str:
    """Return a date such as ``1 March 2026``."""
    return f"{at.day} {at:%B %Y}"


def _is_or_are(count: int) -> str:
    return "is" if count == 1 else "are"


def _has_or_have(count: int) -> str:
    return "has" if count == 1 else "have"
