"""The installation's document in Vault, beside the ledgers."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from rotator.core.keys.installation import (
    DOCUMENT,
    Installation,
    Wanted,
    adopted,
    agreed,
    begun,
    named_by_keys,
)
from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.codec import decode_ledger
from rotator.core.planner.kv_refresh import deleted_by_itself
from rotator.core.scheduling.timestamps import read_instant
from rotator.engine.context import Context, ledger_name
from rotator.engine.observation.key_listing import list_account
from rotator.errors import CheckAndSetConflict, OutcomeUnknown, Refused, Transient, Undecided
from rotator.ports import LedgerRecord, LedgerStore

SCHEMA = 1
"""The version of the document's format that this program reads and writes."""

NONE_YET = Installation("0" * 16)
"""Stands for an installation that does not exist yet, where nothing may be written."""

_ID = re.compile(r"[0-9a-f]{16}")
_TRIES = 3
_DELETED = "it was deleted; bring it back (`vault kv undelete`), or type `rotator adopt --all`"


def read_installation(ledgers: LedgerStore) -> Installation | None:
    """Return the installation, or None where it was never made.

    Raises:
        Refused: the document is of a newer schema, unreadable or deleted.
        ServiceError: Vault could not be asked.
    """
    return _installation_in(ledgers.read(DOCUMENT))


def seen_installation(ledgers: LedgerStore, wanted: Wanted) -> tuple[Installation, str | None]:
    """Return the installation as it will be, for a command that changes nothing.

    Returns:
        It, and what only a person can answer before it changes any key.

    Raises:
        Refused, ServiceError: as `read_installation`.
    """
    record = ledgers.read(DOCUMENT)
    found = _installation_in(record)
    if found is None:
        return NONE_YET, None
    try:
        return agreed(found, wanted, record.vault_time), None
    except Undecided as undecided:
        return found, str(undecided)


def open_installation(context: Context, wanted: Wanted, *, may_name: bool = True) -> Installation:
    """Return the installation; if there is none yet, it is made.

    Args:
        wanted: what the configuration says.
        may_name: whether to write down the name of one that has none, as of earlier releases.

    Raises:
        Undecided: only a person knows whose keys these are.
        Refused: the document is of a newer schema, unreadable or deleted, or may not be changed.
        ServiceError: Vault or OpenRouter could not be asked.
    """

    def decide(found: Installation | None, record: LedgerRecord) -> Installation:
        if found is None and record.version:
            return _made_again(context, wanted, record)
        if found is None:
            return begun(wanted, _keys(context, wanted), record.vault_time, context.draw())
        should = agreed(found, wanted, record.vault_time)
        return (
            found if should == replace(found, instance=wanted.instance) and not may_name else should
        )

    return _settled(context.ledgers, decide)


def adopt_all(context: Context, wanted: Wanted) -> Installation:
    """Make all keys of the installation's name its own, whatever the ledgers know.

    Raises:
        Undecided, Refused, ServiceError: as `open_installation`.
    """
    keys = _keys(context, wanted)
    return _settled(
        context.ledgers,
        lambda found, record: adopted(found, wanted, keys, record.vault_time, context.draw()),
        if_deleted=True,
    )


def _made_again(context: Context, wanted: Wanted, record: LedgerRecord) -> Installation:
    """Return the installation whose document Vault deleted for its age.

    Raises:
        Refused: the keys in our ledgers are of another one, as in a copied Vault, or say nothing.
    """
    keys = _keys(context, wanted)
    found = named_by_keys(wanted, keys, record.vault_time, context.draw())
    if found.copied_from is not None:
        raise _refused(_DELETED)
    names = {each.hash: marker for each in keys if (marker := parse_marker(each.name))}
    for target in context.fleet.index.all_targets():
        document = context.ledgers.read(ledger_name(target.name)).document
        ledger = decode_ledger(document, lenient=True) if document is not None else None
        known = {each.hash for each in (ledger.known_keys() if ledger else ())} & names.keys()
        if known and all(names[each].installation == found.id for each in known):
            return found
        if known:
            break
    raise _refused(_DELETED)


def _keys(context: Context, wanted: Wanted) -> Collection[IssuedKey]:
    return list_account(context, wanted.workspaces).keys.values()


def _settled(
    ledgers: LedgerStore,
    decide: Callable[[Installation | None, LedgerRecord], Installation],
    *,
    if_deleted: bool = False,
) -> Installation:
    """Write the installation down as it should be, unless it is so already, and return it.

    Two processes that start at once agree: one of them is refused by check-and-set, and
    reads what the other wrote.

    Args:
        ledgers: our own documents.
        decide: says how it should be, from how it is (None: there is none) and its document.
        if_deleted: whether to make it anew if a person deleted its document.
    """
    for tries_left in reversed(range(_TRIES + 1)):
        record = ledgers.read(DOCUMENT)
        deleted = if_deleted and record.document is None
        found = None if deleted else _installation_in(record, makes_it=True)
        wanted = decide(found, record)
        if wanted == found:
            return found
        if not tries_left:
            break
        try:
            ledgers.write(DOCUMENT, {**(record.document or {}), **_stored(wanted)}, record.version)
        except (CheckAndSetConflict, OutcomeUnknown):
            continue  # The next read shows what is there now.
        except Refused:
            if found is None or replace(found, instance=wanted.instance) != wanted:
                raise
            return found  # the policy of an earlier release allows no change, and it is only a name
        return wanted
    raise Transient("vault", "make the installation's id", "it is not there after the write")


def _stored(installation: Installation) -> dict[str, Any]:
    """Return the document. What is unknown is left out, as in those of earlier releases."""
    until = installation.adopted_until
    fields = {
        "id": installation.id,
        "schema": SCHEMA,
        "instance": installation.instance,
        "copied_from": installation.copied_from,
        "adopted_until": until.astimezone(UTC).isoformat() if until is not None else None,
    }
    return {name: value for name, value in fields.items() if value is not None}


def _installation_in(record: LedgerRecord, *, makes_it: bool = False) -> Installation | None:
    """Return the installation, or None if there is none: it has to be made, if need be again."""
    document = record.document
    if document is None and record.version:
        if deleted_by_itself(record.created_time, record.deletion_time):
            if makes_it:
                return None
            raise _refused(
                "Vault deleted it for its age (`delete_version_after`); `rotator run --once` makes it again"
            )
        raise _refused(_DELETED)
    if document is None:
        return None
    schema, found = document.get("schema"), document.get("id")
    if not isinstance(schema, int) or isinstance(schema, bool):
        schema = 0
    if schema > SCHEMA:
        raise _refused(f"its schema {schema} is newer than this program's, {SCHEMA}")
    if schema != SCHEMA or not _is_id(found):
        raise _refused("it cannot be understood; it is left as it is")
    instance, original = document.get("instance"), document.get("copied_from")
    return Installation(
        id=str(found),
        instance=instance if isinstance(instance, str) else None,
        copied_from=original if _is_id(original) else None,
        adopted_until=_instant(document),
    )


def _is_id(value: object) -> bool:
    return isinstance(value, str) and _ID.fullmatch(value) is not None


def _instant(document: Mapping[str, Any]) -> datetime | None:
    with suppress(KeyError, TypeError, ValueError):
        return read_instant(document["adopted_until"])
    return None


def _refused(why: str) -> Refused:
    return Refused("vault", f"read {DOCUMENT} under the state prefix", why)
