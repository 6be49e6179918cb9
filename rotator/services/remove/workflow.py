"""Plans a `remove`, has the operator confirm it, and carries it out.

The configuration is written last, so a failure leaves it as it was, and the same request continues
where the failed one stopped.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace

from rotator.config import Config
from rotator.config.parsers import parse_name
from rotator.core.formatting import format_names
from rotator.core.model.liveness import LastRun
from rotator.core.model.snapshot import Snapshot
from rotator.core.rules.conditions import check_claim_in_progress, check_ledger_unusable
from rotator.core.rules.removal import RecordRemoval
from rotator.core.target import Target
from rotator.engine.actions.direct import set_key_disabled
from rotator.engine.context import Context
from rotator.engine.fleet.key_index import build_unconfigured_target
from rotator.engine.observation.known_files import (
    inspect_known_files,
    read_optional_record,
    store_known_files,
)
from rotator.engine.observation.ledgers import observe_ledger
from rotator.engine.observation.observe import observe_with_value
from rotator.engine.observation.peer_ledgers import observe_stale_peers, scan_peer_ledgers
from rotator.engine.operations.ledger_edits import edit_ledger
from rotator.engine.storage.audit import audit_command
from rotator.engine.storage.liveness import read_last_run
from rotator.errors import RotatorError, TransientError
from rotator.services.add.config_file import (
    ensure_replaceable,
    lock_config,
    read_config,
    write_config,
)
from rotator.services.add.key_files import find_same_file
from rotator.services.add.model import AddRefusedError
from rotator.services.common.account_keys import fetch_keys_by_hash
from rotator.services.common.connection import Caller, current_operator, open_runtime
from rotator.services.common.errors import InvalidRequestError
from rotator.services.common.operation_runner import warn_about_propagation
from rotator.services.common.selection import resolve_targets
from rotator.services.remove.config_edit import ConfigRemoval, remove_from_config
from rotator.services.remove.keys import KeyDecision, KeyFate, decide_keys
from rotator.wiring.mode import Mode


@dataclass(frozen=True, slots=True)
class RemovePlan:
    """What `remove` does. Plans are equal if the operator's confirmation of one covers the other.

    Attributes:
        text: the text of the configuration before the edit.
        target: the target, or None if only hooks are left of it.
        keys: the fate of each working key.
        successor: the configured target that serves this target's secret after a rename, or None.
        last_run: when rotator last ran, or None if no run is known.
        is_discoverable: whether later runs can find the target, to retire its old keys.
    """

    config: Config = field(compare=False)
    text: str
    edit: ConfigRemoval
    target: Target | None = None
    keys: tuple[KeyDecision, ...] = ()
    successor: str | None = None
    last_run: LastRun | None = field(default=None, compare=False)
    is_discoverable: bool = True

    def select_keys(self, fate: KeyFate) -> tuple[KeyDecision, ...]:
        return tuple(key for key in self.keys if key.fate is fate)


def remove_target(
    config: Config,
    name: str,
    confirm: Callable[[RemovePlan], None],
    caller: Caller,
    *,
    revoke: bool,
) -> RemovePlan:
    """Remove a target and its hooks, keep, retire or revoke its keys, and return what was done.

    Args:
        confirm: shows a plan, and raises an error to cancel.

    Raises:
        AddRefusedError, InvalidRequestError, ConfigurationError: nothing was changed.
        RotatorError: the configuration is unchanged, and the request can be repeated.
    """
    _require_target_name(config, name)
    confirmed = _make_plan(config, name, caller, revoke=revoke)
    confirm(confirmed)
    with lock_config(config.source, caller.warn):
        # A rotation or an edit may have happened while the operator was reading.
        plan = _make_plan(config, name, caller, revoke=revoke)
        if plan != confirmed:
            caller.warn("the configuration or the keys have changed in the meantime")
            confirm(plan)
        if plan.target is not None:
            _settle_keys(plan, plan.target, caller, revoke=revoke)
        if plan.edit.changes_config:
            _write_config(plan)
    return plan


def _require_target_name(config: Config, name: str) -> None:
    """Raise `InvalidRequestError` for a customer, or for a path such as `add` takes."""
    with suppress(ValueError):
        parse_name(name)
        return  # a valid name means a target, even if a directory has the same name
    owners = [target.name for target in config.targets if find_same_file(name, target.files)]
    if owners or os.path.lexists(name):
        advice = (
            f"run `rotator remove {owners[0]}`"
            if len(owners) == 1
            else "`rotator status` lists the targets"
        )
        raise InvalidRequestError(
            f"cannot remove {name}, because it is a path and not a target's name: {advice}"
        )
    if "/" in name:
        raise InvalidRequestError(
            f"cannot remove {name}, because it names a customer: to revoke the customer's keys, run "
            f"`rotator customer end {name}`"
        )


def _make_plan(loaded: Config, name: str, caller: Caller, *, revoke: bool) -> RemovePlan:
    """Read the configuration, the store, the files and the account, and return the plan."""
    if (current := read_config(loaded.source)) is None:
        raise AddRefusedError(f"{loaded.source} was deleted: restore it")
    config, text = current
    plan = RemovePlan(config, text, remove_from_config(config, text, name))
    if plan.edit.changes_config:
        ensure_replaceable(config.source)
    with open_runtime(config, Mode.READ_ACCOUNT, caller) as runtime:
        context = runtime.context()
        if (target := _find_target(context, config, name)) is None:
            if not plan.edit.changes_config:
                resolve_targets(config, config.targets, [name])  # raises, and suggests a name
            return plan
        context, _ = runtime.load_targets(context)
        snapshot = _observe(context, target)
        account = fetch_keys_by_hash(runtime.issuer, caller.warn)
        can_list_ledgers = _read_peers(context, name, account, revoke=revoke)
        has_marked_key = any(map(snapshot.find_own_marker, account.values()))
        last_run, _ = read_last_run(runtime.ledgers, config.rules) or (None, "")
        others = (other for other in config.targets if other.name != name)
        return replace(
            plan,
            target=target,
            keys=decide_keys(context, snapshot, account, config.hooks, revoke=revoke),
            successor=next((other.name for other in others if other.secret == target.secret), None),
            last_run=last_run,
            is_discoverable=has_marked_key or can_list_ledgers,
        )


def _find_target(context: Context, config: Config, name: str) -> Target | None:
    """Return the target that the configuration or the store has, or None."""
    stored = observe_ledger(context.ledgers, name)
    if unusable := check_ledger_unusable(stored):
        raise AddRefusedError(f"cannot tell which keys belong to {name}: {unusable.sentence}")
    configured = next((target for target in config.targets if target.name == name), None)
    if configured is not None or stored.ledger is None:
        return configured
    return build_unconfigured_target(name, stored.ledger)


def _observe(context: Context, target: Target) -> Snapshot:
    """Return a snapshot with the target's known files, unless another process is changing it."""
    snapshot = observe_with_value(context, target).snapshot
    if claimed := check_claim_in_progress(snapshot):
        raise RotatorError(f"cannot remove {target.name} yet: {claimed.sentence} Try again later")
    record = read_optional_record(context, target)
    return inspect_known_files(context, replace(snapshot, delivery_record=record))


def _read_peers(context: Context, name: str, hashes: Collection[str], *, revoke: bool) -> bool:
    """Read the other targets, because a key that one of them uses must not be revoked.

    Returns whether the policy allows listing and reading the ledgers of unconfigured targets.
    """
    if (unread := observe_stale_peers(context, name, hashes)) and revoke:
        raise RotatorError(
            f"cannot revoke the keys of {name}, because {format_names(unread)} may use them and "
            "cannot be read: run `rotator check`"
        )
    if isinstance(error := scan_peer_ledgers(context), TransientError):
        raise error
    return error is None


def _settle_keys(plan: RemovePlan, target: Target, caller: Caller, *, revoke: bool) -> None:
    """Disable the revoked keys, and record which old keys retire."""
    revoked = plan.select_keys(KeyFate.REVOKED)
    with open_runtime(plan.config, Mode.REMOVE, caller) as runtime:
        context = runtime.context()
        runtime.audit_start(context)
        operator = current_operator()
        audit_command(context, "remove", target.name, operator, "--revoke" if revoke else "")
        for decision in revoked:
            set_key_disabled(context, decision.key, disabled=True, by=operator, command="remove")
        # From now on, only the record says which files keep an old key enabled.
        if target.files or target.imported_from:
            store_known_files(context, target)
        # Keys that no longer work retire too, so that nothing delays their deletion.
        kept = frozenset(decision.hash for decision in plan.select_keys(KeyFate.KEPT))
        disabled = frozenset(decision.hash for decision in revoked)
        edit_ledger(context, target, RecordRemoval(kept, disabled, context.clock.now()))
        warn_about_propagation(context, caller)


def _write_config(plan: RemovePlan) -> None:
    try:
        write_config(plan.config.source, plan.edit.text, plan.text)
    except OSError as error:
        revoked = "The keys are disabled, but the" if plan.select_keys(KeyFate.REVOKED) else "The"
        raise RotatorError(
            f"cannot write {plan.config.source}: {error.strerror}. {revoked} configuration is "
            "unchanged: correct the problem, and run the command again"
        ) from None
