"""Searches for unaccounted keys, for `status`, `rotate` and every command that revokes keys."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from copy import replace
from functools import partial

from rotator.core.keys.unaccounted import UnaccountedReport
from rotator.core.target import Target
from rotator.engine.context import Context
from rotator.engine.observation.key_listing import (
    AccountListing,
    list_account_keys,
    list_other_workspaces,
)
from rotator.engine.observation.unaccounted_keys import (
    find_keys_in_other_fields,
    find_unaccounted_keys,
)
from rotator.errors import ServiceError
from rotator.services.common.connection import Caller
from rotator.services.common.policy_lines import find_missing_policy_lines
from rotator.wiring import Runtime
from rotator.wiring.stores import VaultBackend


def search_unaccounted_keys(
    runtime: Runtime, context: Context, targets: Iterable[Target], listing: AccountListing | None
) -> UnaccountedReport:
    """Search the targets' files and, if there is a `listing`, all workspaces of the account."""
    gaps: tuple[str, ...] = ()
    denials: list[str] = []
    if listing is not None:
        try:
            listing = _add_other_workspaces(context, listing, denials.append)
        except ServiceError as error:
            gaps = (error.summary,)
    find_lines = partial(find_missing_policy_lines, runtime)
    report = find_unaccounted_keys(context, targets, listing, find_lines)
    return replace(
        report, gaps=(*gaps, *report.gaps), denials=(*dict.fromkeys(denials), *report.denials)
    )


def warn_about_unaccounted_keys(
    runtime: Runtime | None, context: Context, caller: Caller, removed: Iterable[Target] = ()
) -> None:
    """Name the keys that a revocation has not touched. Call it last, so that it delays nothing.

    Args:
        runtime: None if the store is unavailable.
        removed: targets outside the configuration whose files are searched too.
    """
    if caller.should_stop():
        return
    report = _list_and_search(runtime, context, removed)
    for line in report.summarize(show_denials=True):
        caller.warn(line)
    if report.list_policy_lines():
        caller.warn("`rotator status` prints the lines that the Vault policy lacks")


def warn_about_other_keys_in_files(
    runtime: Runtime, context: Context, caller: Caller, targets: Iterable[Target]
) -> None:
    """Name the keys that an application may read from its file instead of the new key."""
    if caller.should_stop():
        return
    with_files = [target for target in targets if target.files]
    report = search_unaccounted_keys(runtime, context, with_files, None)
    # Without the gaps, because the rotation itself reports an unreadable file or an outage.
    for line in UnaccountedReport(report.groups).summarize(show_denials=True):
        caller.warn(line)


def warn_about_keys_in_other_fields(
    context: Context, caller: Caller, targets: Sequence[Target]
) -> None:
    """After a leak, name the keys in the targets' secrets that still work. Ignores a failure."""
    if caller.should_stop():
        return
    if groups := find_keys_in_other_fields(context, targets).groups:
        for line in UnaccountedReport(groups).summarize(show_all=True):
            caller.warn(line)
        caller.warn(
            "if such a key has leaked too, let rotator manage it, and rotate its target with "
            "--compromised. To revoke it now without a replacement, run `rotator leaked`"
        )


def select_readable_targets(runtime: Runtime, targets: Sequence[Target]) -> Sequence[Target]:
    """Return the targets whose secret Vault says that the token may read.

    A monitoring token's denied read would cause a new login, and an error in Vault's audit log.
    """
    if not targets or not isinstance(backend := runtime.backend, VaultBackend):
        return targets
    with suppress(ServiceError):
        paths = {target.name: backend.vault.locate(target.secret.path).data for target in targets}
        if (granted := backend.vault.capabilities(paths.values(), keeps_token=True)) is not None:
            return [target for target in targets if granted[paths[target.name]] & {"read", "root"}]
    return ()


def _list_and_search(
    runtime: Runtime | None, context: Context, removed: Iterable[Target]
) -> UnaccountedReport:
    if runtime is None:
        gap = "the ledgers cannot be read; run `rotator status` when the store works again"
        return UnaccountedReport(gaps=(gap,))
    try:
        listing = list_account_keys(context, frozenset())
    except ServiceError as error:
        return UnaccountedReport(gaps=(error.summary,))
    return search_unaccounted_keys(runtime, context, (*runtime.config.targets, *removed), listing)


def _add_other_workspaces(
    context: Context, listing: AccountListing, on_denied: Callable[[str], None]
) -> AccountListing:
    """Return the listing with all workspaces, because a removed target can be alone in its own."""
    listed = {*listing.workspaces, *(key.workspace_id for key in listing.keys.values())}
    if not (others := list_other_workspaces(context, listed, on_denied)):
        return listing
    keys = {**listing.keys, **{key.hash: key for key in others}}
    installation = context.identity.installation
    return AccountListing.from_keys(listing.started_at, keys, listing.workspaces, installation)
