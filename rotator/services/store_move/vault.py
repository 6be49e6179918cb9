"""Vault as the destination of a move.

Secrets are written first, then the documents that refer to their versions, and last the
installation document. So an installation document in Vault means that the rest is verified.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Any

from rotator.adapters.embedded.transfer import MovingStore
from rotator.adapters.embedded.versions import KEPT_VERSIONS
from rotator.adapters.vault.kv import is_same_json
from rotator.config import Config
from rotator.config.schema import VaultConfig
from rotator.core.formatting import format_names
from rotator.core.keys.installation import INSTALLATION_DOCUMENT
from rotator.core.ledger.codec import LedgerDecodeError, decode_ledger, encode_ledger
from rotator.core.ledger.model import Ledger
from rotator.engine.context import ledger_document_name, walk_documents
from rotator.engine.installation import read_installation
from rotator.engine.storage.ledger_changes import CHANGE_INDEX_DOCUMENT
from rotator.errors import VAULT, OperatorActionRequiredError, RejectedError
from rotator.ports import LedgerRecord, SecretStore, SecretVersion
from rotator.secret import SecretFields
from rotator.services.common.connection import Caller, map_in_threads, open_runtime
from rotator.services.common.errors import InvalidRequestError
from rotator.services.store_move.references import (
    is_ledger_current,
    rebase_ledger,
    rebase_parts,
    rebase_roster,
)
from rotator.services.store_move.secret_copy import SecretCopy, digest_key, plan_secret_copy
from rotator.services.store_move.workflow import MovePlan, MoveResult, move_store
from rotator.structs import Frozen
from rotator.wiring import Runtime
from rotator.wiring.mode import Mode
from rotator.wiring.vault_capabilities import WRITE_CAPABILITIES

_PATHS_PER_CAPABILITY_REQUEST = 200
_ROSTER_FOLDER = "groups/"


def move_to_vault(
    config: Config, vault_config: Config, caller: Caller, confirm: Callable[[MovePlan], bool]
) -> MoveResult:
    """Move the embedded store to `vault_config`'s Vault. Returns and raises as `move_store` does.

    Also raises `InvalidRequestError` if `vault_config` has no Vault, or if it changes the instance,
    or removes a target or group or changes where its keys are.
    """
    if vault_config.vault is None:
        raise InvalidRequestError(
            f"{vault_config.source} has no [vault] table: copy {config.source}, replace [store] "
            "with [vault] in the copy, and give this command the copy"
        )
    if differences := list(_list_differences(config, vault_config)):
        raise InvalidRequestError(
            f"{vault_config.source} changes {format_names(differences)}. A move keeps the "
            f"instance, names, secrets and fields: make them the same as in {config.source}"
        )
    # The runtime of the old configuration audits the move, so this one opens no audit trail.
    with open_runtime(vault_config, Mode.READ_STORE, caller) as runtime:
        destination = _VaultDestination(
            runtime, vault_config.vault, has_same_rules=config.rules == vault_config.rules
        )
        return move_store(config, destination, caller, confirm)


def _list_differences(old: Config, new: Config) -> Iterator[str]:
    """Yield what would make the first reconcile abandon keys, and create new ones."""
    if old.instance != new.instance:
        yield "`instance`"
    targets = {target.name: target.secret for target in new.targets}
    for target in old.targets:
        if targets.get(target.name) != target.secret:
            yield f"the target {target.name}"
    groups = {group.name: (group.members, group.secret, group.field) for group in new.groups}
    for group in old.groups:
        if groups.get(group.name) != (group.members, group.secret, group.field):
            yield f"the group {group.name}"


class _Content(Frozen):
    """What the old store contains.

    Attributes:
        documents: the state documents, by name.
        ledgers: the decoded ledgers, by the name of their document.
        outdated: the ledgers whose field was edited after rotator last read it.
    """

    secrets: tuple[SecretCopy, ...]
    documents: Mapping[str, LedgerRecord]
    ledgers: Mapping[str, Ledger]
    outdated: frozenset[str]

    def rebase(self, name: str, secrets: Mapping[str, SecretVersion]) -> dict[str, Any]:
        """Return a document as Vault gets it, given the current versions of Vault's secrets."""
        record = self.documents[name]
        assert record.document is not None
        if (ledger := self.ledgers.get(name)) is not None:
            if (secret := secrets.get(ledger.secret.path)) is None:
                return encode_ledger(rebase_ledger(ledger, 0, None))
            created_time = None if name in self.outdated else secret.created_time
            return encode_ledger(rebase_ledger(ledger, secret.version, created_time))
        if name.startswith(_ROSTER_FOLDER):
            secret = secrets.get(name.removeprefix(_ROSTER_FOLDER).partition("/")[2])
            return rebase_roster(record.document, record.version, secret.version if secret else 0)
        return rebase_parts(record.document)

    def is_copy(self, name: str, record: LedgerRecord) -> bool:
        """Return whether a document in Vault is the copy that an earlier attempt wrote."""
        if record.document is None:
            return False
        existing = dict(record.document)
        # Ignore references to secrets: a secret's other fields may have been written since.
        if name in self.ledgers:
            try:
                existing = encode_ledger(rebase_ledger(decode_ledger(existing), 0, None))
            except LedgerDecodeError:
                return False
        elif name.startswith(_ROSTER_FOLDER):
            existing = rebase_roster(existing, record.version, 0)
        return is_same_json(existing, self.rebase(name, {}))


def _read_content(source: MovingStore) -> _Content:
    """Return the old store's state documents and ledgers, and a copy plan for each secret.

    Raises `OperatorActionRequiredError` if a ledger cannot be decoded. Deleted secrets and
    documents, and the change index, are left out.
    """
    documents = {
        name: record
        for name in walk_documents(source.ledgers, source.ledgers.names(""))
        # The change index only wakes running daemons, and has times of the old store's versions.
        if name != CHANGE_INDEX_DOCUMENT
        and (record := source.ledgers.read(name)).document is not None
    }
    ledgers = dict[str, Ledger]()
    by_path = defaultdict[str, list[str]](list)
    for name, record in documents.items():
        if name.startswith(ledger_document_name("")):
            try:
                ledgers[name] = decode_ledger(record.document or {})
            except LedgerDecodeError as error:
                raise OperatorActionRequiredError(
                    f"cannot read the ledger {name}: {error}. Run `rotator status` for the fix"
                ) from None
            by_path[ledgers[name].secret.path].append(name)
    secrets = list[SecretCopy]()
    outdated = set[str]()
    for path in source.secrets.list_paths():
        if (current := source.secrets.read(path)).fields is None:
            continue
        versions = _read_versions(source.secrets, path, current) if by_path[path] else [current]
        secrets.append(plan_secret_copy(path, versions, (ledgers[name] for name in by_path[path])))
        outdated |= {
            name for name in by_path[path] if not is_ledger_current(ledgers[name], versions)
        }
    return _Content(tuple(secrets), documents, ledgers, frozenset(outdated))


def _read_versions(store: SecretStore, path: str, current: SecretVersion) -> list[SecretVersion]:
    """Return the latest versions of a secret that still exist, oldest first."""
    numbers = range(max(1, current.version - KEPT_VERSIONS + 1), current.version)
    older = (store.read(path, number) for number in numbers)
    return [*(version for version in older if version.fields is not None), current]


class _VaultDestination:
    """Implements `Destination`."""

    def __init__(self, runtime: Runtime, table: VaultConfig, *, has_same_rules: bool) -> None:
        namespace = f" in the namespace {table.namespace}" if table.namespace else ""
        self.name = f"Vault at {table.address} (state at {table.state}{namespace})"
        self.command = "store move-to-vault"
        self._runtime = runtime
        self._state = table.state
        self._has_same_rules = has_same_rules

    def check(self, source: MovingStore, *, is_resumed: bool) -> tuple[str, ...]:
        """Check the token's capabilities and that Vault has no conflicting data. Return warnings.

        Writes nothing. If `is_resumed` and Vault already has the installation of `source`, the
        conflict check is skipped and there are no warnings.

        Raises:
            InvalidRequestError: rotator has never run on `source`.
            OperatorActionRequiredError: the token lacks a capability, Vault has conflicting data,
                or Vault has an installation and this is not a resumed move of that installation.
        """
        content = _read_content(source)
        self._require_capabilities(content)
        if read_installation(source.ledgers) is None:
            raise InvalidRequestError(
                "rotator has not run on this store yet: run `rotator run --once` first"
            )
        if (installation := read_installation(self._runtime.ledgers)) is not None:
            if is_resumed and installation == read_installation(source.ledgers):
                return ()
            raise OperatorActionRequiredError(
                f"Vault already has an installation at {self._state}. Choose another `vault.state`"
            )
        checked = self._map(self._check_secret, content.secrets)
        conflicts = list(chain.from_iterable(fields for fields, _ in checked))
        records = self._map(self._runtime.ledgers.read, content.documents)
        conflicts += [
            f"{self._state}/{name}"
            for name, record in zip(content.documents, records, strict=True)
            if record.version and not content.is_copy(name, record)
        ]
        if conflicts:
            raise OperatorActionRequiredError(
                f"Vault already has different data at {format_names(conflicts)}. "
                "Remove it from Vault if nothing uses it, and run this command again"
            )
        warnings = _warn_of_lost_rollback(chain.from_iterable(lost for _, lost in checked))
        if not self._has_same_rules:
            warnings += (
                (
                    f"{self._runtime.config.source} has other targets, groups or policies, "
                    "which take effect at the first run"
                ),
            )
        return warnings

    def copy(self, source: MovingStore) -> tuple[str, ...]:
        """Copy and verify the secrets, then the documents, and last the installation document.

        Does nothing if Vault already has this installation. Returns warnings about old keys that a
        rollback cannot restore.
        """
        installation = read_installation(self._runtime.ledgers)
        if installation is not None and installation == read_installation(source.ledgers):
            return ()
        content = _read_content(source)
        copied = self._map(self._copy_secret, content.secrets)
        secrets = {
            copy.path: stored for copy, (stored, _) in zip(content.secrets, copied, strict=True)
        }
        copy_document = partial(self._copy_document, content, secrets)
        self._map(copy_document, content.documents.keys() - {INSTALLATION_DOCUMENT})
        copy_document(INSTALLATION_DOCUMENT)
        return _warn_of_lost_rollback(chain.from_iterable(lost for _, lost in copied))

    def has_store(self) -> bool:
        """Return whether Vault has an installation document, even that of another installation."""
        return read_installation(self._runtime.ledgers) is not None

    def _map[A, T](self, function: Callable[[A], T], items: Iterable[A]) -> list[T]:
        """Call a function on each item concurrently, and return the results in the items' order."""
        return map_in_threads(self._runtime.config.daemon.workers, function, items)

    def _require_capabilities(self, content: _Content) -> None:
        """Find missing capabilities now, while the old store is still open.

        Raises `OperatorActionRequiredError` if the token cannot write a path. A token that may not
        look up its own capabilities passes.
        """
        vault = self._runtime.require_vault()
        required = set(WRITE_CAPABILITIES)
        paths = [copy.path for copy in content.secrets]
        paths += [f"{self._state}/{name}" for name in content.documents]
        paths = [vault.locate(path).data for path in paths]
        missing: list[str] = []
        for start in range(0, len(paths), _PATHS_PER_CAPABILITY_REQUEST):
            granted = vault.capabilities(paths[start : start + _PATHS_PER_CAPABILITY_REQUEST]) or {}
            missing += [
                path for path, has in granted.items() if "root" not in has and not required <= has
            ]
        if missing:
            raise OperatorActionRequiredError(
                f"the Vault token needs create, read and update on {format_names(missing)}. "
                f"`rotator --config {self._runtime.config.source} vault-policy` prints a policy "
                "for the configured targets; add the paths of targets that you have removed"
            )

    def _check_secret(self, copy: SecretCopy) -> tuple[list[str], list[str]]:
        """Return the fields that conflict, and those that would lose an old key."""
        existing = self._runtime.secrets.read(copy.path)
        conflicts = [f"{copy.path}#{name}" for name in copy.find_conflicts(existing.fields)]
        return conflicts, self._find_lost(copy, existing, copy.list_writes(existing.fields))

    def _copy_secret(self, copy: SecretCopy) -> tuple[SecretVersion, list[str]]:
        """Write a secret. Return it as it reads back, and the fields that lack an old key.

        Only missing versions are written. Raises `RejectedError` if Vault has conflicting fields,
        or if the secret does not read back as written.
        """
        secrets = self._runtime.secrets
        existing = secrets.read(copy.path)
        if copy.find_conflicts(existing.fields):
            raise _changed_error(copy.path)
        version = existing.version
        for fields in copy.list_writes(existing.fields):
            version = secrets.write(copy.path, fields, version).version
        stored = secrets.read(copy.path)
        if stored.version != version or copy.list_writes(stored.fields):
            raise _changed_error(copy.path)
        return stored, self._find_lost(copy, stored, ())

    def _find_lost(
        self, copy: SecretCopy, current: SecretVersion, pending: Iterable[SecretFields]
    ) -> list[str]:
        """Return the fields with an old key that is neither in Vault nor about to be written."""
        if not copy.old_values:
            return []
        stored = _read_versions(self._runtime.secrets, copy.path, current)
        versions = [*(version.fields for version in stored), *pending]
        return [
            f"{copy.path}#{old.field}"
            for old in copy.old_values
            if all(digest_key(fields, old.field) != old.digest for fields in versions)
        ]

    def _copy_document(
        self, content: _Content, secrets: Mapping[str, SecretVersion], name: str
    ) -> None:
        """Write one state document to Vault unless it exists, and verify it in either case.

        `secrets` has the current versions in Vault by path, to which the copy must refer. Raises
        `RejectedError` if Vault has different data.
        """
        ledgers = self._runtime.ledgers
        if (existing := ledgers.read(name)).version:
            is_verified = content.is_copy(name, existing)
        else:
            document = content.rebase(name, secrets)
            ledgers.write(name, document, 0)
            is_verified = is_same_json(ledgers.read(name).document, document)
        if not is_verified:
            raise _changed_error(f"{self._state}/{name}")


def _changed_error(path: str) -> RejectedError:
    """Return the error for a path at which Vault has other data than the move expects."""
    detail = "Vault has different data"
    advice = "check that nothing else writes to this path"
    return RejectedError(VAULT, f"copy {path}", detail, advice)


def _warn_of_lost_rollback(fields: Iterable[str]) -> tuple[str, ...]:
    """Return one warning that names the ``path#field`` entries that lose an old key, or none."""
    if not (names := list(dict.fromkeys(fields))):
        return ()
    return (
        (
            f"`rotator rollback` cannot restore every old key of {format_names(names)}, because Vault "
            "already serves the current key there, or keeps too few versions"
        ),
    )
