"""The contract of `KeyIssuer`, which both the OpenRouter adapter and the fake must fulfill."""

import uuid
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Protocol

import pytest

from rotator.core.keys.attachments import LISTABLE_KINDS, Attachment, AttachmentKind
from rotator.core.keys.guardrail_policies import PolicyAssignment, find_policy_types_in_use
from rotator.core.keys.model import KeyLimit, NewKeySpec
from rotator.core.target import KeyTag
from rotator.errors import OutcomeUnknownError, RejectedError, TransientError, UnauthorizedError
from rotator.ports import CreatedKey, KeyIssuer
from rotator.secret import Secret

UNKNOWN_HASH = "ab" * 32


class KeyIssuerBench(Protocol):
    """An issuer on an isolated account, with out-of-band changes and fault injection."""

    @property
    def issuer(self) -> KeyIssuer:
        """The issuer under test."""
        ...

    @property
    def now(self) -> datetime:
        """The account's time (aware, UTC)."""
        ...

    def advance(self, span: timedelta) -> None:
        """Advance the account's clock."""
        ...

    def workspace(self) -> str:
        """Create an additional workspace and return its ID."""
        ...

    def create_attachment(self, kind: AttachmentKind, *hashes: str) -> Attachment:
        """Create an attachment of the given kind, and attach the keys to it."""
        ...

    def deny_permission(self, kind: AttachmentKind) -> None:
        """Deny the management key permission to read and change attachments of this kind."""
        ...

    def delete_default_workspace(self) -> None:
        """Delete the default workspace, which must be empty."""
        ...

    def enforce_max_lifetime(self, longest: timedelta) -> None:
        """Make the account reject new keys that expire later than `longest`, or never."""
        ...

    def disable_manually(self, key_hash: str) -> None:
        """Disable a key as an operator does in the console."""
        ...

    def delete_manually(self, key_hash: str) -> None:
        """Delete a key as an operator does in the console."""
        ...

    def use(self, key_hash: str) -> None:
        """Simulate a request with a key, which updates its last use and raises its spending."""
        ...

    def apply_measured_profile(self) -> None:
        """Give the account the delays that were measured on the real service."""
        ...

    def accepts_completions(self, key_hash: str) -> bool:
        """Return whether an application's requests with the key would be accepted."""
        ...

    def creates(self) -> int:
        """Return the number of create requests that arrived, regardless of their outcome."""
        ...

    def reject_next_create(self) -> None:
        """Reject the next create with a complete 403 response."""
        ...

    def limit_next_write(self, retry_after: int) -> None:
        """Reject the next write with a 429 and the given ``Retry-After``."""
        ...

    def lose_next_request(self) -> None:
        """Drop the next write request, so that the caller cannot know its outcome."""
        ...

    def lose_next_response(self) -> None:
        """Apply the next write, but drop its response."""
        ...

    def lose_responses(self) -> None:
        """Apply every call but drop its response, until `clear_faults` is called."""
        ...

    def fail_reads(self) -> None:
        """Fail every read, as in an outage, until `clear_faults` is called."""
        ...

    def clear_faults(self) -> None:
        """Undo `lose_responses` and `fail_reads`."""
        ...

    def revoke_management_key(self) -> None:
        """Delete the management key that the issuer uses."""
        ...


def new_name() -> str:
    return f"contract {uuid.uuid4()}"


def create_key(bench: KeyIssuerBench, workspace: str | None = None) -> CreatedKey:
    return bench.issuer.create(NewKeySpec(name=new_name(), workspace_id=workspace))


def listed_keys(bench: KeyIssuerBench, workspace: str | None = None) -> set[str]:
    keys = bench.issuer.list_keys(workspace)
    hashes = {key.hash for key in keys}
    assert len(hashes) == len(keys), "each key once"
    return hashes


class KeyIssuerContract:
    """Subclass as ``Test…`` and provide the fixture ``bench``."""

    @pytest.fixture
    def bench(self) -> Iterator[KeyIssuerBench]:
        raise NotImplementedError

    def test_a_new_key_is_named_by_the_digest_of_its_plaintext(self, bench: KeyIssuerBench) -> None:
        created = create_key(bench)
        assert created.key.hash == created.secret.sha256()
        assert created.key.disabled is False

    def test_a_new_key_has_what_was_asked_for(self, bench: KeyIssuerBench) -> None:
        workspace = bench.workspace()
        expires_at = (bench.now + timedelta(days=60)).replace(microsecond=0)
        new = NewKeySpec(
            name=new_name(),
            limit=12.5,
            limit_reset="monthly",
            include_byok_in_limit=True,
            expires_at=expires_at,
            workspace_id=workspace,
            creator_user_id="user_of_the_contract",
            external_user="customer of a partner",
        )
        key = bench.issuer.create(new).key
        assert (key.name, key.limit, key.limit_remaining) == (new.name, 12.5, 12.5)
        assert (key.limit_reset, key.include_byok_in_limit) == ("monthly", True)
        assert (key.expires_at, key.workspace_id) == (expires_at, workspace)
        assert key.creator_user_id == "user_of_the_contract"
        assert key.external_user == "customer of a partner"
        assert key.limits_known
        assert key.created_at is not None
        assert key.created_at.tzinfo is UTC
        assert key.last_used_at is None

    def test_no_limit_is_unlimited_and_zero_is_nothing_left(self, bench: KeyIssuerBench) -> None:
        unlimited = create_key(bench).key
        nothing = bench.issuer.create(NewKeySpec(name=new_name(), limit=0.0)).key
        assert (unlimited.limit, unlimited.limit_remaining, unlimited.limits_known) == (
            None,
            None,
            True,
        )
        assert (nothing.limit, nothing.limit_remaining) == (0.0, 0.0)

    def test_names_need_not_differ(self, bench: KeyIssuerBench) -> None:
        name = new_name()
        first, second = (bench.issuer.create(NewKeySpec(name=name)).key for _ in range(2))
        assert first.hash != second.hash
        assert first.name == second.name == name

    def test_a_key_looks_the_same_wherever_it_is_seen(self, bench: KeyIssuerBench) -> None:
        key = create_key(bench).key
        (in_list,) = bench.issuer.list_keys(None)
        assert bench.issuer.get(key.hash) == in_list == key

    def test_use_shows(self, bench: KeyIssuerBench) -> None:
        key = create_key(bench).key
        bench.advance(timedelta(hours=1))
        bench.use(key.hash)
        fetched = bench.issuer.get(key.hash)
        assert fetched is not None
        assert fetched.last_used_at is not None
        assert fetched.last_used_at == bench.now
        assert fetched.usage is not None
        assert key.usage is not None
        assert fetched.usage > key.usage

    def test_a_key_that_never_was_is_absent(self, bench: KeyIssuerBench) -> None:
        assert bench.issuer.get(UNKNOWN_HASH) is None

    def test_an_empty_account_lists_nothing(self, bench: KeyIssuerBench) -> None:
        assert bench.issuer.list_keys(None) == ()

    def test_a_listing_holds_the_default_workspace_or_the_named_one(
        self, bench: KeyIssuerBench
    ) -> None:
        here, there = bench.workspace(), bench.workspace()
        default, mine = create_key(bench).key.hash, create_key(bench, here).key.hash
        other = create_key(bench, there).key.hash
        assert listed_keys(bench) == {default}
        assert listed_keys(bench, here) == {mine}
        assert listed_keys(bench, there) == {other}

    def test_a_key_of_any_workspace_is_found_by_its_hash(self, bench: KeyIssuerBench) -> None:
        key = create_key(bench, bench.workspace()).key
        assert bench.issuer.get(key.hash) == key

    def test_a_listing_of_an_unknown_workspace_is_refused_and_names_it(
        self, bench: KeyIssuerBench
    ) -> None:
        unknown = str(uuid.uuid4())
        with pytest.raises(RejectedError, match=f"list keys of workspace {unknown}") as caught:
            bench.issuer.list_keys(unknown)
        assert caught.value.status == 404

    def test_without_a_default_workspace_one_must_be_named(self, bench: KeyIssuerBench) -> None:
        other = bench.workspace()
        bench.delete_default_workspace()
        for call in (lambda: create_key(bench), lambda: bench.issuer.list_keys(None)):
            with pytest.raises(RejectedError) as caught:
                call()
            assert caught.value.status == 400
        key_hash = create_key(bench, other).key.hash
        assert listed_keys(bench, other) == {key_hash}

    def test_all_workspaces_are_told_of(self, bench: KeyIssuerBench) -> None:
        workspaces = {bench.workspace() for _ in range(101)}
        assert bench.issuer.list_workspaces().keys() >= workspaces

    def test_no_key_is_made_in_an_unknown_workspace(self, bench: KeyIssuerBench) -> None:
        with pytest.raises(RejectedError) as caught:
            create_key(bench, str(uuid.uuid4()))
        assert caught.value.status == 403
        assert listed_keys(bench) == set()

    def test_a_listing_holds_disabled_and_expired_keys_and_no_deleted_ones(
        self, bench: KeyIssuerBench
    ) -> None:
        disabled, deleted = create_key(bench).key.hash, create_key(bench).key.hash
        expiry = bench.now + timedelta(hours=1)
        expired = bench.issuer.create(NewKeySpec(name=new_name(), expires_at=expiry)).key.hash
        bench.issuer.set_disabled(disabled, True)
        bench.issuer.delete(deleted)
        bench.advance(timedelta(hours=2))
        assert listed_keys(bench) == {disabled, expired}

    def test_a_long_listing_is_whole(self, bench: KeyIssuerBench) -> None:
        hashes = {create_key(bench).key.hash for _ in range(205)}
        assert listed_keys(bench) == hashes

    def test_a_listing_never_shows_the_management_key(self, bench: KeyIssuerBench) -> None:
        assert bench.issuer.whoami_management().is_management_key is True
        assert listed_keys(bench) == set()

    def test_a_key_is_disabled_and_enabled_again(self, bench: KeyIssuerBench) -> None:
        created = create_key(bench)
        for disabled in (True, True, False, False):
            key = bench.issuer.set_disabled(created.key.hash, disabled)
            assert key.disabled is disabled
            assert key.hash == created.key.hash
            assert bench.issuer.get(created.key.hash) == key

    def test_a_key_that_never_was_cannot_be_disabled(self, bench: KeyIssuerBench) -> None:
        with pytest.raises(RejectedError) as caught:
            bench.issuer.set_disabled(UNKNOWN_HASH, True)
        assert caught.value.status == 404

    def test_a_keys_limit_is_changed_and_lifted(self, bench: KeyIssuerBench) -> None:
        issued_key = create_key(bench).key
        bench.use(issued_key.hash)
        for limit in (
            KeyLimit(12.5, "monthly", include_byok=True),
            KeyLimit(0.0, None, include_byok=False),
            KeyLimit(None, None, include_byok=False),
        ):
            key = bench.issuer.set_limit(issued_key.hash, limit)
            assert (key.hash, key.limit, key.limit_reset) == (
                issued_key.hash,
                limit.amount,
                limit.reset,
            )
            assert key.include_byok_in_limit is limit.include_byok
            assert bench.issuer.get(issued_key.hash) == key
        with pytest.raises(RejectedError) as caught:
            bench.issuer.set_limit(UNKNOWN_HASH, KeyLimit(1.0, None, include_byok=False))
        assert caught.value.status == 404

    def test_a_key_has_one_guardrail_and_its_old_one_no_more(self, bench: KeyIssuerBench) -> None:
        first, other = create_key(bench).key.hash, create_key(bench).key.hash
        strict, loose = (
            bench.create_attachment(AttachmentKind.GUARDRAIL),
            bench.create_attachment(AttachmentKind.GUARDRAIL),
        )
        assert bench.issuer.attached(AttachmentKind.GUARDRAIL, None, 5.0) == {}
        bench.issuer.attach(first, strict, 5.0)
        bench.issuer.attach(other, strict, 5.0)
        bench.issuer.attach(first, loose, 5.0)
        attachments = bench.issuer.attached(AttachmentKind.GUARDRAIL, None, 5.0)
        assert attachments == {first: {loose}, other: {strict}}
        with pytest.raises(TransientError):
            bench.issuer.attach(UNKNOWN_HASH, strict, 5.0)
        bench.delete_manually(first)
        bench.issuer.detach(other, loose, None, 5.0)
        assert bench.issuer.attached(AttachmentKind.GUARDRAIL, None, 5.0) == {other: {strict}}
        bench.issuer.detach(other, strict, None, 5.0)
        assert bench.issuer.attached(AttachmentKind.GUARDRAIL, None, 5.0) == {}

    @pytest.mark.parametrize("kind", [kind for kind in AttachmentKind if kind.is_allowlist])
    def test_a_list_takes_keys_and_keeps_its_last(
        self, bench: KeyIssuerBench, kind: AttachmentKind
    ) -> None:
        first, second, gone = (create_key(bench).key.hash for _ in range(3))
        some, every = bench.create_attachment(kind, first, gone), bench.create_attachment(kind)
        bench.delete_manually(gone)
        for place in (some, some, every):
            bench.issuer.attach(second, place, 5.0)
        with pytest.raises(TransientError):
            bench.issuer.attach(UNKNOWN_HASH, some, 5.0)

        def listed() -> set[str]:
            attachments = bench.issuer.attached(kind, None, 5.0)
            assert set().union(*attachments.values()) == {some}, "the other one is for all keys"
            return set(attachments)

        assert listed() == {first, second}
        bench.issuer.detach(first, some, None, 5.0)
        bench.issuer.detach(first, some, first, 5.0)
        assert listed() == {second}, "a key that is not there has no place to leave"
        bench.issuer.detach(second, some, None, 5.0)
        assert listed() == {second}, "an empty list would be for all keys"
        bench.issuer.detach(second, some, first, 5.0)
        assert listed() == {first}

    @pytest.mark.parametrize("kind", LISTABLE_KINDS)
    def test_without_the_right_nobody_knows_what_keys_are_attached_to(
        self, bench: KeyIssuerBench, kind: AttachmentKind
    ) -> None:
        key_hash = create_key(bench).key.hash
        place = bench.create_attachment(kind, key_hash)
        bench.deny_permission(kind)
        with pytest.raises(RejectedError) as refused:
            bench.issuer.attached(kind, None, 5.0)
        assert refused.value.status == 403
        with pytest.raises(RejectedError):
            bench.issuer.attach(key_hash, place, 5.0)

    def test_a_policy_replaces_the_other_of_its_type(self, bench: KeyIssuerBench) -> None:
        issuer, kind, key = bench.issuer, AttachmentKind.BUDGET_POLICY, create_key(bench).key
        where = key.workspace_id
        assert issuer.list_policies(where, 5.0) == ()
        first, second = bench.create_attachment(kind), bench.create_attachment(kind)
        assert not find_policy_types_in_use(issuer.list_policies(where, 5.0))
        for policy in (first, second, second):
            issuer.assign_policy(key.hash, policy, where, 5.0)
            assert issuer.policy_assignment(key.hash, kind, where, 5.0).policies == {policy}
        assert find_policy_types_in_use(issuer.list_policies(where, 5.0)) == {kind}

    def test_an_unknown_key_has_no_policy_and_gets_none(self, bench: KeyIssuerBench) -> None:
        policy, where = (
            bench.create_attachment(AttachmentKind.MODERATION_POLICY),
            create_key(bench).key.workspace_id,
        )
        assert (
            bench.issuer.policy_assignment(UNKNOWN_HASH, policy.kind, where, 5.0)
            == PolicyAssignment()
        )
        with pytest.raises(RejectedError) as refused:
            bench.issuer.assign_policy(UNKNOWN_HASH, policy, where, 5.0)
        assert refused.value.status == 400

    def test_policies_need_the_permission_for_guardrails(self, bench: KeyIssuerBench) -> None:
        where = create_key(bench).key.workspace_id
        bench.deny_permission(AttachmentKind.GUARDRAIL)
        with pytest.raises(RejectedError) as refused:
            bench.issuer.list_policies(where, 5.0)
        assert refused.value.status == 403

    def test_a_key_has_the_tags_that_it_was_created_with(self, bench: KeyIssuerBench) -> None:
        tags = (KeyTag("team", "search"), KeyTag("production"))
        key = bench.issuer.create(NewKeySpec("tagged", tags=tags)).key
        assert key.tags == bench.issuer.get(key.hash).tags == tags

    def test_what_a_person_does_shows(self, bench: KeyIssuerBench) -> None:
        first, second = create_key(bench).key.hash, create_key(bench).key.hash
        bench.disable_manually(first)
        bench.delete_manually(second)
        fetched = bench.issuer.get(first)
        assert fetched is not None
        assert fetched.disabled is True
        assert bench.issuer.get(second) is None
        assert listed_keys(bench) == {first}

    def test_a_deleted_key_is_gone(self, bench: KeyIssuerBench) -> None:
        created = create_key(bench)
        bench.issuer.delete(created.key.hash)
        assert bench.issuer.get(created.key.hash) is None
        assert listed_keys(bench) == set()
        assert bench.issuer.whoami(created.secret) is None

    def test_to_delete_what_is_gone_is_to_delete_it(self, bench: KeyIssuerBench) -> None:
        gone, never = create_key(bench).key.hash, UNKNOWN_HASH
        bench.issuer.delete(gone)
        bench.issuer.delete(gone)
        bench.issuer.delete(never)
        assert bench.issuer.get(gone) is None

    def test_a_key_says_of_itself_whether_it_works(self, bench: KeyIssuerBench) -> None:
        expiry = (bench.now + timedelta(hours=1)).replace(microsecond=0)
        created = bench.issuer.create(NewKeySpec(name=new_name(), expires_at=expiry))
        caller = bench.issuer.whoami(created.secret)
        assert caller is not None
        assert caller.is_management_key is False
        assert caller.expires_at == expiry
        bench.issuer.set_disabled(created.key.hash, True)
        assert bench.issuer.whoami(created.secret) is None
        bench.issuer.set_disabled(created.key.hash, False)
        assert bench.issuer.whoami(created.secret) is not None
        bench.advance(timedelta(hours=2))
        assert bench.issuer.whoami(created.secret) is None

    def test_an_account_may_refuse_a_key_for_its_lifetime(self, bench: KeyIssuerBench) -> None:
        soon = (bench.now + timedelta(hours=1)).replace(microsecond=0)
        endless = create_key(bench)
        ending = bench.issuer.create(NewKeySpec(name=new_name(), expires_at=soon))
        bench.enforce_max_lifetime(timedelta(days=1))
        assert bench.issuer.whoami(ending.secret) is not None
        with pytest.raises(RejectedError) as caught:
            bench.issuer.whoami(endless.secret)
        assert caught.value.status == 403

    @pytest.mark.parametrize(
        "value", ["", "sk-or-v1-nobody", "no key at all", "two\nlines", "ключ"]
    )
    def test_any_other_value_is_no_key(self, bench: KeyIssuerBench, value: str) -> None:
        assert bench.issuer.whoami(Secret(value)) is None

    def test_a_refused_create_makes_nothing(self, bench: KeyIssuerBench) -> None:
        bench.reject_next_create()
        with pytest.raises(RejectedError) as caught:
            create_key(bench)
        assert caught.value.status == 403
        assert (bench.creates(), listed_keys(bench)) == (1, set())

    def test_a_limited_create_makes_nothing_and_says_for_how_long_to_wait(
        self, bench: KeyIssuerBench
    ) -> None:
        bench.limit_next_write(7)
        with pytest.raises(TransientError) as caught:
            create_key(bench)
        assert (caught.value.retry_after, caught.value.pauses_writes) == (7.0, True)
        assert (bench.creates(), listed_keys(bench)) == (1, set())

    def test_a_create_whose_answer_is_lost_is_unknown_and_shows_in_a_listing(
        self, bench: KeyIssuerBench
    ) -> None:
        bench.lose_next_response()
        name = new_name()
        with pytest.raises(OutcomeUnknownError):
            bench.issuer.create(NewKeySpec(name=name))
        assert bench.creates() == 1
        assert [key.name for key in bench.issuer.list_keys(None)] == [name]

    def test_a_create_that_is_lost_on_its_way_is_unknown_and_never_sent_again(
        self, bench: KeyIssuerBench
    ) -> None:
        bench.lose_next_request()
        with pytest.raises(OutcomeUnknownError):
            create_key(bench)
        assert (bench.creates(), listed_keys(bench)) == (1, set())

    def test_a_limited_change_changes_nothing(self, bench: KeyIssuerBench) -> None:
        key = create_key(bench).key
        for change in (
            lambda: bench.issuer.set_disabled(key.hash, True),
            lambda: bench.issuer.set_limit(key.hash, KeyLimit(1.0, None, include_byok=False)),
            lambda: bench.issuer.delete(key.hash),
        ):
            bench.limit_next_write(7)
            with pytest.raises(TransientError) as caught:
                change()
            assert (caught.value.retry_after, caught.value.pauses_writes) == (7.0, True)
        assert bench.issuer.get(key.hash) == key

    def test_a_change_whose_answer_is_lost_is_settled(self, bench: KeyIssuerBench) -> None:
        key = create_key(bench).key
        bench.lose_next_response()
        assert bench.issuer.set_disabled(key.hash, True).disabled is True
        bench.lose_next_response()
        bench.issuer.delete(key.hash)
        assert bench.issuer.get(key.hash) is None

    def test_a_change_is_unknown_where_the_read_that_settles_it_is_lost_too(
        self, bench: KeyIssuerBench
    ) -> None:
        key = create_key(bench).key
        bench.lose_responses()
        with pytest.raises(OutcomeUnknownError):
            bench.issuer.set_disabled(key.hash, True)
        with pytest.raises(OutcomeUnknownError):
            bench.issuer.delete(key.hash)
        bench.clear_faults()
        assert bench.issuer.get(key.hash) is None

    def test_a_read_that_fails_is_transient(self, bench: KeyIssuerBench) -> None:
        created = create_key(bench)
        bench.fail_reads()
        with pytest.raises(TransientError):
            bench.issuer.get(created.key.hash)
        with pytest.raises(TransientError):
            bench.issuer.list_keys(None)
        with pytest.raises(TransientError):
            bench.issuer.whoami(created.secret)
        with pytest.raises(TransientError):
            bench.issuer.whoami_management()
        bench.clear_faults()
        assert bench.issuer.get(created.key.hash) is not None

    def test_a_revoked_management_key_is_told_by_every_call_but_a_keys_own(
        self, bench: KeyIssuerBench
    ) -> None:
        created = create_key(bench)
        bench.revoke_management_key()
        with pytest.raises(UnauthorizedError):
            create_key(bench)
        with pytest.raises(UnauthorizedError):
            bench.issuer.list_keys(None)
        with pytest.raises(UnauthorizedError):
            bench.issuer.get(created.key.hash)
        with pytest.raises(UnauthorizedError):
            bench.issuer.set_disabled(created.key.hash, True)
        with pytest.raises(UnauthorizedError):
            bench.issuer.delete(created.key.hash)
        with pytest.raises(UnauthorizedError):
            bench.issuer.whoami_management()
        assert bench.issuer.whoami(created.secret) is not None

    @pytest.mark.parametrize("revoke", ["disable_manually", "delete_manually"])
    def test_as_measured_only_whoami_accepts_a_revoked_key_for_66_seconds(
        self, bench: KeyIssuerBench, revoke: str
    ) -> None:
        bench.apply_measured_profile()
        created = bench.issuer.create(NewKeySpec(new_name()))
        getattr(bench, revoke)(created.key.hash)
        assert not bench.accepts_completions(created.key.hash)
        assert all(key.disabled for key in bench.issuer.list_keys(None))
        bench.advance(timedelta(seconds=65))
        assert bench.issuer.whoami(created.secret) is not None
        bench.advance(timedelta(seconds=1))
        assert bench.issuer.whoami(created.secret) is None

    def test_as_measured_the_delay_is_not_announced_and_a_second_revocation_does_not_extend_it(
        self, bench: KeyIssuerBench
    ) -> None:
        bench.apply_measured_profile()
        created = bench.issuer.create(NewKeySpec(new_name()))
        assert bench.issuer.set_disabled(created.key.hash, True).propagation_seconds is None
        bench.advance(timedelta(seconds=65))
        bench.issuer.delete(created.key.hash)
        assert bench.issuer.whoami(created.secret) is not None
        bench.advance(timedelta(seconds=1))
        assert bench.issuer.whoami(created.secret) is None

    @pytest.mark.parametrize(
        ("seconds", "shows_use", "usage"),
        [(39, False, 0), (40, True, 0), (239, True, 0), (240, True, 0.25)],
    )
    def test_as_measured_a_use_and_its_cost_appear_late_in_every_response(
        self, bench: KeyIssuerBench, seconds: int, shows_use: bool, usage: float
    ) -> None:
        bench.apply_measured_profile()
        key_hash = bench.issuer.create(NewKeySpec(new_name())).key.hash
        bench.use(key_hash)
        bench.advance(timedelta(seconds=seconds))
        for key in (
            bench.issuer.get(key_hash),
            *bench.issuer.list_keys(None),
            bench.issuer.set_limit(key_hash, KeyLimit(5, None, include_byok=False)),
            bench.issuer.set_disabled(key_hash, True),
        ):
            assert (key.last_used_at is not None, key.usage) == (shows_use, usage)
