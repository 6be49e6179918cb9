"""Switches for provider behavior that rotator assumes and no document confirms.

With the defaults, every assumption holds. Each switch makes one assumption false, for example
`account.deviations.last_used_at_frozen = True`.
"""

from msgspec import Struct


class Deviations(Struct, kw_only=True):
    """Ways in which the real provider might differ from what rotator assumes.

    Each comment states an assumption, and the switches below the comment violate it.
    """

    # `last_used_at` follows every use promptly.
    last_used_at_frozen: bool = False
    """`last_used_at` keeps its current value. Spending is still counted."""
    last_used_at_lag_seconds: float = 0
    """A request appears in `last_used_at` only after this delay."""
    last_used_at_ignores_free_calls: bool = False
    """A call to a free model does not update `last_used_at`."""
    last_used_at_missing: bool = False
    """Responses omit the field."""
    key_lookup_counts_as_use: bool = False
    """`GET /key` updates `last_used_at`."""

    # A limit is never stored higher than it was sent.
    limit_rounded_up_to_decimals: int | None = None
    """Limits are rounded up to this many decimal places."""

    # A limit of 0 is accepted and blocks the key.
    zero_limit_refused: bool = False
    """POST and PATCH return 400."""
    zero_limit_stored_as_null: bool = False
    """The key gets no limit, and responses say so."""
    zero_limit_unlimited: bool = False
    """Responses show the limit of 0, but `GET /key` has no budget for it and calls succeed."""

    # `GET /key` works for every valid key.
    key_lookup_refuses_ordinary_keys: bool = False
    """Ordinary keys get 403, as they might from an IP allowlist."""
    key_lookup_refuses_management_keys: bool = False
    """Management keys get 401."""

    # The grant Billing also covers a Custom management key's lookup of itself.
    own_lookup_needs_no_grant: bool = False
    """`GET /key` accepts every management key."""

    # A key's scope is checked first, then its grants, and then the request.
    grant_checked_before_scope: bool = False
    """On an account's route, a workspace's Custom key gets the message for a missing grant."""
    account_type_checked_before_grant: bool = False
    """A personal account's Custom key gets 400 instead of 403 for a creator."""

    # An account without guardrail policies gets 404 for them.
    policies_forbidden: bool = False
    """The routes of policies return 403, whatever the management key's grants."""

    # `GET /key` shows whether the account is an organization.
    organization_id_missing: bool = False
    """The response omits the field."""

    # In an organization, a key's creator is shown, and can be given to a new key.
    creator_refused: bool = False
    """POST with a `creator_user_id` returns 400."""
    creator_ignored: bool = False
    """POST succeeds, but the key has no creator."""
    creator_hidden: bool = False
    """The management API shows null for every creator, whatever the grants. `GET /key` does not."""

    # A disable or delete takes effect within `propagation_seconds`, and an enable immediately.
    unreported_propagation_seconds: float = 0
    """A disabled or deleted key is accepted for this much longer than the response says."""
    propagation_seconds_missing: bool = False
    """Responses omit the field, as all live responses published before the SDK had it."""
    revoked_key_lookup_lag_seconds: float = 0
    """Only `GET /key` accepts a disabled or deleted key for this long.

    In one report, completions failed immediately, but `GET /key` accepted a deleted key for between
    5 and 66 seconds (AlobarQuest/orchestrator, decision 0055, 2026-10-09).
    """
    enable_lag_seconds: float = 0
    """A re-enabled key gets 401 for this long."""

    # Credits bought minus credits used is the balance.
    billed_by_invoice: bool = False
    """`GET /credits` shows that nothing was bought, and calls succeed regardless."""

    # A new key is visible and usable immediately.
    new_key_read_lag_seconds: float = 0
    """The management API treats a new key as unknown for this long."""
    new_key_auth_lag_seconds: float = 0
    """A new key gets 401 for this long."""

    # A workspace's BYOK listing includes the credentials of the whole account.
    account_wide_byok_unlisted: bool = False
    """Credentials without a workspace do not appear in any listing."""

    # A 404 for a hash means that the key was deleted.
    other_workspace_key_not_found: bool = False
    """A workspace-scoped management key gets 404 instead of 403 for a key of another workspace."""

    # `GET /activity` returns 404 for a deleted key, as it does for a hash that never existed.
    deleted_key_activity_empty: bool = False
    """The response has no rows, like that for an idle key."""

    # A key's hash is the SHA-256 of its plaintext.
    opaque_hashes: bool = False
    """New keys get an unrelated hash."""

    # A page shorter than 100 keys is the last, and the order is stable.
    short_page_size: int | None = None
    """Pages of the key listing have at most this many keys."""
    unstable_listing_order: bool = False
    """Every second request lists the keys in reverse order."""

    # A name is stored unchanged.
    name_truncated_to: int | None = None
    """Names are cut to this many characters."""
    name_punctuation_replaced: bool = False
    """`/`, `@` and `+` in names become `_`."""

    # PATCH keeps omitted fields, and null clears a field.
    patch_clears_omitted_fields: bool = False
    """An omitted limit, reset, BYOK setting or tag list is cleared; omitting `disabled` enables."""
    patch_ignores_null: bool = False
    """Fields that are null keep their value."""

    # Permissions are checked before existence.
    existence_checked_before_permission: bool = False
    """A read-only management key gets 404 instead of 403 when it changes an unknown key."""

    # An error body has `error.code` equal to the status. For rate limits, see `calls_per_minute`.
    errors_without_code: bool = False
    """The endpoints' error bodies are `{"message": ...}`. Rate limits and faults keep theirs."""

    # Usage windows reset at midnight UTC.
    usage_reset_lag_seconds: float = 0
    """The management API shows the previous window's usage for this long after midnight."""

    # Spending and a raised limit take effect immediately. On the real service, they were measured
    # to take 30 to 40 and about 25 seconds (chetto1983/Aura, 02-OPENROUTER-API.md, 2026-09-08).
    spending_lag_seconds: float = 0
    """A request's cost counts toward usage, limits and credits only after this delay."""
    raised_limit_lag_seconds: float = 0
    """A key shows its raised or removed limit, but the previous limit is enforced for this long."""
