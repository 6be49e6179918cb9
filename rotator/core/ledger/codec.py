"""Ledgers as JSON. A missing field is read as its default, so that a new field needs no migration.

A field or word that this version does not know is an error: the ledger is left as it is, rather than
rewritten with a part of it lost. So that older versions are seldom stopped by that, a field that they
do not know is left out while it has its default. An emergency cannot wait for an upgrade: it reads
what it understands, and `rotator.core.ledger.unknown_fields` keeps the rest.
"""

from __future__ import annotations

import types
import typing
from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, fields, is_dataclass, replace
from datetime import UTC, datetime, timedelta
from enum import Enum
from functools import cache
from math import isfinite
from typing import Any, Literal, NamedTuple

from rotator.core.keys.attachments import Attachment, filter_policies
from rotator.core.keys.interning import intern_value
from rotator.core.keys.model import SpendCounters
from rotator.core.ledger.model import (
    ClaimKind,
    KeyTerms,
    Ledger,
    RemovalMode,
    RetirementPolicy,
    TrackedKey,
)
from rotator.core.reasons import Reason
from rotator.core.scheduling.durations import MAX_DURATION
from rotator.core.scheduling.timestamps import parse_timestamp
from rotator.core.stored import Stored
from rotator.core.target import DeadlineAction, DrainEvidence, LimitReset

SCHEMA_VERSION = 2
"""The version of the format. It grows only if a field changes its meaning."""

_REQUIRED_CLAIM_FIELD = {
    ClaimKind.ROTATE: "nonce",
    ClaimKind.ROLLBACK: "key",
    ClaimKind.DISABLE: "key",
    ClaimKind.DELETE: "key",
    ClaimKind.FENCE: "op",
}
"""What a claim of each kind cannot be settled without."""

_LENIENT_ENUM_FALLBACKS: Mapping[Any, Any] = {
    Reason: Reason.LEDGER_NEWER,
    RemovalMode: RemovalMode.AFTER_GRACE,
    DeadlineAction: DeadlineAction.KEEP,
    DrainEvidence: DrainEvidence.LAST_USED,
    LimitReset: None,
}
"""What an emergency takes an unknown word for. There is nothing for the kind of a claim: that is a
change in progress, and nobody can finish it who does not know it."""

_SCHEMA_1_CLAIM_TIMEOUT_SECONDS = 300.0
# Seconds. Its claims did not carry a time-out; this was the default of that version.

_MAX_SAFE_INTEGER = 2**53
"""The largest whole number that every reader of JSON takes for the same."""

_INTERNED_TYPES = frozenset({KeyTerms, RetirementPolicy, SpendCounters})
"""What is often the same in many ledgers."""

_POLICIES_FIELD = "policies"
"""The stored field for the guardrail policies among a key's attachments."""

_JSON_SCALAR_TYPES = frozenset({str, int, float, bool})
"""Types whose values JSON has too."""


class LedgerDecodeError(ValueError):
    """The document is not a ledger that this version of the program understands.

    Attributes:
        is_newer_format: whether a newer version wrote it.
    """

    def __init__(self, detail: str, *, newer: bool = False) -> None:
        """Keep whether a newer version wrote it."""
        super().__init__(detail)
        self.is_newer_format = newer


def encode_ledger(ledger: Ledger) -> dict[str, Any]:
    """Return the ledger as a JSON object (seconds for durations, RFC 3339 for instants)."""
    return {"schema": SCHEMA_VERSION, **_encode_value(ledger)}


def decode_ledger(document: Mapping[str, Any], *, lenient: bool = False) -> Ledger:
    """Return the ledger that a JSON object holds.

    Args:
        document: the object.
        lenient: whether to pass over what only a newer version knows.

    Raises:
        Undecodable: it is of a newer schema, or not understood whole.
    """
    found, schema = dict(document), document.get("schema")
    if type(schema) is not int or schema < 1:
        raise LedgerDecodeError("no known schema")
    if schema > SCHEMA_VERSION and not lenient:
        raise LedgerDecodeError(f"schema {schema} is newer than {SCHEMA_VERSION}", newer=True)
    del found["schema"]
    found = _migrate_schema_1(found) if schema == 1 else found
    ledger = _build_decoder(Ledger, "ledger", lenient=lenient and schema > 1)(found)
    assert isinstance(ledger, Ledger)
    claim = ledger.claim
    if claim is not None and getattr(claim, _REQUIRED_CLAIM_FIELD[claim.kind]) is None:
        raise LedgerDecodeError(
            f"ledger.claim.{_REQUIRED_CLAIM_FIELD[claim.kind]} is missing in a {claim.kind}"
        )
    return _mark_limits_kept(ledger) if schema == 1 else ledger


def _migrate_schema_1(found: dict[str, Any]) -> dict[str, Any]:
    """Return a ledger of version 1 in today's form; what no longer exists is dropped."""
    for gone in ("request", "answers"):
        found.pop(gone, None)
    if "pending" not in found:
        raise LedgerDecodeError("ledger lacks pending")
    claim = found.pop("pending")
    if isinstance(claim, Mapping):
        claim = {**claim, "timeout": _SCHEMA_1_CLAIM_TIMEOUT_SECONDS}
    head = found.pop("audit_head", None)  # it did not say whose it was
    if head is not None:
        found["audit_heads"] = [{"trail": "unnamed", "digest": head}]
    for name in ("retiring", "deleted"):
        if isinstance(found.get(name), list):
            found[name] = [_migrate_schema_1_retiring_key(each) for each in found[name]]
    return {**found, "claim": claim}


def _migrate_schema_1_retiring_key(entry: Any) -> Any:
    """Return an old key's entry. In version 1 its `why` also said how it goes."""
    if not isinstance(entry, Mapping):
        return entry
    why, removal = entry.get("why"), RemovalMode.AFTER_GRACE
    if why in (Reason.NEVER_SERVED, Reason.COMPROMISED, Reason.RETIRED):
        removal = RemovalMode.AT_ONCE
    if why == Reason.LEFT_BEHIND:
        removal = RemovalMode.NEVER
    return {
        **entry,
        "removal": removal.value,
        "never_served": why == Reason.NEVER_SERVED,
        "compromised": why == Reason.COMPROMISED,
    }


def _mark_limits_kept(ledger: Ledger) -> Ledger:
    """Let keys that are in use keep their limits. Version 1 gave the configured one to new keys only."""
    served = replace(ledger.served, limit_kept=True) if ledger.served is not None else None
    retiring = tuple(replace(each, limit_kept=True) for each in ledger.retiring)
    return replace(ledger, served=served, retiring=retiring)


def _encode_value(value: Any) -> Any:
    """Encode one value by its run-time type."""
    if value is None or type(value) in _JSON_SCALAR_TYPES:
        return value
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, datetime):
        return value.astimezone(UTC).isoformat().replace("+00:00", "Z")
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, tuple):
        return [_encode_value(each) for each in value]
    if isinstance(value, TrackedKey) and (own := filter_policies(value.attached)):
        # Release 4 rejects unknown kinds in `attached` even in an emergency, but skips unknown fields.
        rest = tuple(place for place in value.attached if place not in own)
        return {
            **_encode_value(replace(value, attached=rest)),
            _POLICIES_FIELD: _encode_value(tuple(sorted(own))),
        }
    kind: Any = type(value)
    values = ((field, getattr(value, field.attribute)) for field in _get_stored_fields(kind))
    return {
        field.stored.name: _encode_value(inner)
        for field, inner in values
        if not (field.stored.omit_if_default and inner == field.default)
    }


class _StoredField(NamedTuple):
    """A dataclass field together with its `Stored` annotation."""

    attribute: str
    annotation: Any
    default: Any
    stored: Stored


@cache
def _get_stored_fields(kind: Any) -> tuple[_StoredField, ...]:
    """Return the fields of a dataclass that is part of a ledger.

    Raises:
        TypeError: a field has no `Stored` annotation.
    """
    hints = typing.get_type_hints(kind, include_extras=True)
    stored_fields = []
    for field in fields(kind):
        match typing.get_args(hints[field.name]):
            case (inner, Stored() as stored):
                stored_fields.append(_StoredField(field.name, inner, field.default, stored))
            case _:
                raise TypeError(f"{kind.__name__}.{field.name} needs a Stored annotation")
    return tuple(stored_fields)


Decoder = Callable[[Any], Any]
"""Returns what a JSON value holds, or raises `LedgerDecodeError` with its place."""


@cache
def _build_decoder(kind: Any, place: str, *, lenient: bool = False) -> Decoder:
    """Return the decoder of what is annotated as `kind` and found at a place.

    A ledger is decoded at every observation: what its types ask for is looked up once.
    """
    origin, inner = typing.get_origin(kind), typing.get_args(kind)
    if origin in (types.UnionType, typing.Union):
        some = next(each for each in inner if each is not type(None))
        return _build_optional_decoder(_build_decoder(some, place, lenient=lenient))
    if origin is Literal:
        return _build_enum_decoder(kind, {each: each for each in inner}, place, lenient=lenient)
    if origin is tuple:
        return _build_tuple_decoder(_build_decoder(inner[0], f"{place}[]", lenient=lenient), place)
    if is_dataclass(kind):
        decode = _build_dataclass_decoder(kind, place, lenient=lenient)
        is_key = isinstance(kind, type) and issubclass(kind, TrackedKey)
        return _build_key_decoder(decode, place, lenient=lenient) if is_key else decode
    if issubclass(kind, Enum):
        return _build_enum_decoder(
            kind, {each.value: each for each in kind}, place, lenient=lenient
        )
    return _build_scalar_decoder(kind, place)


def _build_optional_decoder(decode: Decoder) -> Decoder:
    """Decode null, or what another decoder takes."""
    return lambda value: None if value is None else decode(value)


def _build_enum_decoder(
    kind: Any, known: Mapping[str, Any], place: str, *, lenient: bool
) -> Decoder:
    """Decode one of a few words. A newer version may know more of them."""

    def decoded(value: Any) -> Any:
        if not isinstance(value, str) or not value.isidentifier():
            raise LedgerDecodeError(f"{place} is not a word")
        if value in known:
            return known[value]
        if lenient and kind in _LENIENT_ENUM_FALLBACKS:
            return _LENIENT_ENUM_FALLBACKS[kind]
        raise LedgerDecodeError(f"{place} has an unknown word", newer=True)

    return decoded


def _build_tuple_decoder(decode: Decoder, place: str) -> Decoder:
    """Decode a JSON array as a tuple."""

    def decoded(value: Any) -> Any:
        if isinstance(value, list):
            return tuple(map(decode, value))
        raise _build_shape_error(place)

    return decoded


def _build_dataclass_decoder(kind: Any, place: str, *, lenient: bool) -> Decoder:
    """Decode a JSON object as a dataclass; a field that has a default may be missing."""
    by_name = {field.stored.name: field for field in _get_stored_fields(kind)}
    decoders = {
        name: _build_decoder(field.annotation, f"{place}.{name}", lenient=lenient)
        for name, field in by_name.items()
    }
    needed = {name for name, field in by_name.items() if field.default is MISSING}

    def decoded(value: Any) -> Any:
        if not isinstance(value, Mapping):
            raise _build_shape_error(place)
        unknown = value.keys() - decoders.keys()
        if unknown and not lenient:
            raise LedgerDecodeError(f"{place} adds: {_format_field_names(unknown)}", newer=True)
        if missing := needed - value.keys():
            raise LedgerDecodeError(f"{place} lacks: {_format_field_names(missing)}")
        known = ((name, each) for name, each in value.items() if name not in unknown)
        found = kind(**{by_name[name].attribute: decoders[name](each) for name, each in known})
        return intern_value(found) if kind in _INTERNED_TYPES else found

    return decoded


def _build_key_decoder(decode: Decoder, place: str, *, lenient: bool) -> Decoder:
    """Decode a key, and add its stored guardrail policies to its attachments."""
    decode_policies = _build_decoder(
        tuple[Attachment, ...], f"{place}.{_POLICIES_FIELD}", lenient=lenient
    )

    def decoded(value: Any) -> Any:
        if not isinstance(value, Mapping) or _POLICIES_FIELD not in value:
            return decode(value)
        key = decode({name: inner for name, inner in value.items() if name != _POLICIES_FIELD})
        attached = {*key.attached, *decode_policies(value[_POLICIES_FIELD])}
        return replace(key, attached=tuple(sorted(attached)))

    return decoded


def _format_field_names(names: Iterable[object]) -> str:
    """Return a few names of fields. They may come from a document that is not ours."""
    return ", ".join(sorted(map(str, names)))[:200]


def _build_shape_error(place: str) -> LedgerDecodeError:
    """Return the error of a value of another shape."""
    return LedgerDecodeError(f"{place} is not what it should be")


def _build_scalar_decoder(kind: type, place: str) -> Decoder:
    """Decode a JSON scalar; what no plan could reckon with is refused like what is malformed."""
    decode = _SCALAR_DECODERS[kind]

    def decoded(value: Any) -> Any:
        try:
            found = decode(value)
        except (ValueError, OverflowError):
            found = None
        if found is None:
            raise LedgerDecodeError(f"{place} is not a {kind.__name__}")
        return found

    return decoded


def _decode_duration(value: Any) -> timedelta | None:
    """Return the duration of as many seconds."""
    duration = timedelta(seconds=value) if _is_number(value) else None
    return duration if duration is not None and timedelta() <= duration <= MAX_DURATION else None


def _decode_float(value: Any) -> float | None:
    """Return a finite number."""
    return float(value) if _is_number(value) and isfinite(value) else None


def _decode_int(value: Any) -> int | None:
    """Return a whole number that can be a count or a version."""
    return value if type(value) is int and 0 <= value <= _MAX_SAFE_INTEGER else None


def _is_number(value: Any) -> bool:
    """Tell whether a JSON value is a number (JSON booleans are not)."""
    return isinstance(value, int | float) and not isinstance(value, bool)


_SCALAR_DECODERS: dict[type, Decoder] = {
    datetime: lambda value: parse_timestamp(value).astimezone(UTC) if type(value) is str else None,
    timedelta: _decode_duration,
    float: _decode_float,
    int: _decode_int,
    str: lambda value: intern_value(value) if type(value) is str else None,
    bool: lambda value: value if type(value) is bool else None,
}
"""By type, what makes a value of it from a JSON scalar, or None where that is not one."""
