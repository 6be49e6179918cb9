"""The installation's document in Vault, beside the ledgers."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from rotator.core.keys.installation import (
    INSTALLATION_DOCUMENT,
    Installation,
    InstallationConfig,
    adopt_installation,
    create_installation,
    reconcile_installation,
    recover_installation_from_keys,
)
from rotator.core.keys.marker import parse_marker
from rotator.core.keys.model import IssuedKey
from rotator.core.ledger.codec import decode_ledger
from rotator.core.planner.kv_refresh import was_auto_deleted
from rotator.core.scheduling.timestamps import parse_timestamp
from rotator.engine.context import Context, ledger_document_name
from rotator.engine.observation.key_listing import list_account_keys
from rotator.errors import (
    CheckAndSetConflictError,
    OperatorActionRequiredError,
    OutcomeUnknownError,
    RejectedError,
    TransientError,
)
from rotator.ports import LedgerRecord, LedgerStore

SCHEMA_VERSION = 1
"""The version of the document's format that this program reads and writes."""

PLACEHOLDER_INSTALLATION = Installation("0" * 16)
"""Stands for an installation that does not exist yet, where nothing may be written."""

_ID_PATTERN = re.compile(r"[0-9a-f]{16}")
_MAX_WRITE_ATTEMPTS = 3
_DELETED_MESSAGE = (
    "it was deleted; bring it back (`vault kv undelete`), or type `rotator adopt --all`"
)


def read_installation(ledgers: LedgerStore) -> Installation | None:
    """Return the installation, or None where it was never made.

    Raises:
        Refused: the document is of a newer schema, unreadable or deleted.
        ServiceError: Vault could not be asked.
    """
    return _decode_installation(ledgers.read(INSTALLATION_DOCUMENT))


def preview_installation(
    ledgers: LedgerStore, wanted: InstallationConfig
) -> tuple[Installation, str | None]:
    """Return the installation as it will be, for a command that changes nothing.

    Returns:
        It, and what only a person can answer before it changes any key.

    Raises:
        Refused, ServiceError: as `read_installation`.
    """
    record = ledgers.read(INSTALLATION_DOCUMENT)
    found = _decode_installation(record)
    if found is None:
        return PLACEHOLDER_INSTALLATION, None
    try:
        return reconcile_installation(found, wanted, record.vault_time), None
    except OperatorActionRequiredError as undecided:
        return found, str(undecided)


def open_installation(
    context: Context, wanted: InstallationConfig, *, may_write_name: bool = True
) -> Installation:
    """Return the installation; if there is none yet, it is made.

    Args:
        wanted: what the configuration says.
        may_write_name: whether to write down the name of one that has none, as of earlier releases.

    Raises:
        Undecided: only a person knows whose keys these are.
        Refused: the document is of a newer schema, unreadable or deleted, or may not be changed.
        ServiceError: Vault or OpenRouter could not be asked.
    """

    def decide(found: Installation | None, record: LedgerRecord) -> Installation:
        if found is None and record.version:
            return _recover_expired_installation(context, wanted, record)
        if found is None:
            return create_installation(
                wanted, _list_keys(context, wanted), record.vault_time, context.new_id()
            )
        should = reconcile_installation(found, wanted, record.vault_time)
        return (
            found
            if should == replace(found, instance=wanted.instance) and not may_write_name
            else should
        )

    return _write_if_changed(context.ledgers, decide)


def adopt_all_keys(context: Context, wanted: InstallationConfig) -> Installation:
    """Make all keys of the installation's name its own, whatever the ledgers know.

    Raises:
        Undecided, Refused, ServiceError: as `open_installation`.
    """
    keys = _list_keys(context, wanted)
    return _write_if_changed(
        context.ledgers,
        lambda found, record: adopt_installation(
            found, wanted, keys, record.vault_time, context.new_id()
        ),
        recreate_if_deleted=True,
    )


def _recover_expired_installation(
    context: Context, wanted: InstallationConfig, record: LedgerRecord
) -> Installation:
    """Return the installation whose document Vault deleted for its age.

    Raises:
        Refused: the keys in our ledgers are of another one, as in a copied Vault, or say nothing.
    """
    keys = _list_keys(context, wanted)
    found = recover_installation_from_keys(wanted, keys, record.vault_time, context.new_id())
    if found.copied_from is not None:
        raise _build_read_error(_DELETED_MESSAGE)
    names = {each.hash: marker for each in keys if (marker := parse_marker(each.name))}
    for target in context.fleet.index.all_targets():
        document = context.ledgers.read(ledger_document_name(target.name)).document
        ledger = decode_ledger(document, lenient=True) if document is not None else None
        known = {
            each.hash for each in (ledger.list_tracked_keys() if ledger else ())
        } & names.keys()
        if known and all(names[each].installation == found.id for each in known):
            return found
        if known:
            break
    raise _build_read_error(_DELETED_MESSAGE)


def _list_keys(context: Context, wanted: InstallationConfig) -> Collection[IssuedKey]:
    return list_account_keys(context, wanted.workspaces).keys.values()


def _write_if_changed(
    ledgers: LedgerStore,
    decide: Callable[[Installation | None, LedgerRecord], Installation],
    *,
    recreate_if_deleted: bool = False,
) -> Installation:
    """Write the installation down as it should be, unless it is so already, and return it.

    Two processes that start at once agree: one of them is refused by check-and-set, and
    reads what the other wrote.

    Args:
        ledgers: our own documents.
        decide: says how it should be, from how it is (None: there is none) and its document.
        recreate_if_deleted: whether to make it anew if a person deleted its document.
    """
    for tries_left in reversed(range(_MAX_WRITE_ATTEMPTS + 1)):
        record = ledgers.read(INSTALLATION_DOCUMENT)
        deleted = recreate_if_deleted and record.document is None
        found = None if deleted else _decode_installation(record, will_recreate=True)
        wanted = decide(found, record)
        if wanted == found:
            return found
        if not tries_left:
            break
        try:
            ledgers.write(
                INSTALLATION_DOCUMENT,
                {**(record.document or {}), **_encode_installation(wanted)},
                record.version,
            )
        except (CheckAndSetConflictError, OutcomeUnknownError):
            continue  # The next read shows what is there now.
        except RejectedError:
            if found is None or replace(found, instance=wanted.instance) != wanted:
                raise
            return found  # the policy of an earlier release allows no change, and it is only a name
        return wanted
    raise TransientError("vault", "make the installation's id", "it is not there after the write")


def _encode_installation(installation: Installation) -> dict[str, Any]:
    """Return the document. What is unknown is left out, as in those of earlier releases."""
    until = installation.adopted_until
    fields = {
        "id": installation.id,
        "schema": SCHEMA_VERSION,
        "instance": installation.instance,
        "copied_from": installation.copied_from,
        "adopted_until": until.astimezone(UTC).isoformat() if until is not None else None,
    }
    return {name: value for name, value in fields.items() if value is not None}


def _decode_installation(
    record: LedgerRecord, *, will_recreate: bool = False
) -> Installation | None:
    """Return the installation, or None if there is none: it has to be made, if need be again."""
    document = record.document
    if document is None and record.version:
        if was_auto_deleted(record.created_time, record.deletion_time):
            if will_recreate:
                return None
            raise _build_read_error(
                "Vault deleted it for its age (`delete_version_after`); `rotator run --once` makes it again"
            )
        raise _build_read_error(_DELETED_MESSAGE)
    if document is None:
        return None
    schema, found = document.get("schema"), document.get("id")
    if not isinstance(schema, int) or isinstance(schema, bool):
        schema = 0
    if schema > SCHEMA_VERSION:
        raise _build_read_error(
            f"its schema {schema} is newer than this program's, {SCHEMA_VERSION}"
        )
    if schema != SCHEMA_VERSION or not _is_installation_id(found):
        raise _build_read_error("it cannot be understood; it is left as it is")
    instance, original = document.get("instance"), document.get("copied_from")
    return Installation(
        id=str(found),
        instance=instance if isinstance(instance, str) else None,
        copied_from=original if _is_installation_id(original) else None,
        adopted_until=_parse_adopted_until(document),
    )


def _is_installation_id(value: object) -> bool:
    return isinstance(value, str) and _ID_PATTERN.fullmatch(value) is not None


def _parse_adopted_until(document: Mapping[str, Any]) -> datetime | None:
    with suppress(KeyError, TypeError, ValueError):
        return parse_timestamp(document["adopted_until"])
    return None


def _build_read_error(why: str) -> RejectedError:
    return RejectedError("vault", f"read {INSTALLATION_DOCUMENT} under the state prefix", why)
