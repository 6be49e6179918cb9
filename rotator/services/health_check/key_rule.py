"""Checks that the exceptions of the rule for unmanaged keys match keys of the account."""

from collections.abc import Iterator

from rotator.core.formatting import format_names, quote_untrusted, short_hash
from rotator.core.spending.key_rule import KeyRule
from rotator.engine.context import Context
from rotator.engine.observation.key_listing import AccountListing, list_other_workspaces
from rotator.errors import ServiceError
from rotator.services.health_check.result import CheckResult, suggest_fix

_CHECK_NAME = "unmanaged keys"
_MAX_NAMES = 20


def check_exceptions(
    context: Context, rule: KeyRule | None, listing: AccountListing
) -> Iterator[CheckResult]:
    """Yield a note about exceptions without a key. It is no warning: the key may come later."""
    if rule is None or not (rule.exceptions or rule.exception_names):
        return
    keys = list(listing.keys.values())
    try:
        keys += list_other_workspaces(context, {key.workspace_id for key in keys})
    except ServiceError as error:
        detail = f"the exceptions were not checked: {error.summary}"
        yield CheckResult(_CHECK_NAME, True, detail, suggest_fix(error))
        return
    names = sorted(rule.exception_names - {key.name for key in keys})
    hashes = sorted(rule.exceptions - {key.hash for key in keys})
    if unmatched := [*map(quote_untrusted, names), *map(short_hash, hashes)]:
        detail = f"these exceptions match no key: {format_names(unmatched, _MAX_NAMES)}"
        hint = (
            "in [unmanaged_keys], use a key's exact name or its hash from `rotator keys --json`, "
            "or remove an exception that you no longer need"
        )
        yield CheckResult(_CHECK_NAME, True, detail, hint)
