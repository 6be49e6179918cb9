"""OpenRouter in memory, as far as the engine needs it."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import partial
from typing import TypeVar

from rotator.core.keys.attachments import MAX_ALLOWLIST_KEYS, Attachment, AttachmentKind
from rotator.core.keys.guardrail_policies import PolicyAssignment, PolicySummary
from rotator.core.keys.model import IssuedKey, KeyLimit, KeySelfInfo, NewKeySpec, Workspace
from rotator.errors import RejectedError, TooLargeError, TransientError, UnauthorizedError
from rotator.ports import MintedKey
from rotator.secret import Secret
from tests.support.fakes.faults import Faults

T = TypeVar("T")


@dataclass
class FakeAccount:
    """The keys of an account: the truth, without faults.

    Attributes:
        now: the account's clock.
        keys: by hash.
        deleted: hashes of keys that are gone.
        refuses: hashes that are not accepted on use, though enabled.
        minted: how many keys were ever made.
        workspaces: ids of the workspaces beside the default one; None for any.
        has_default: whether there is a default workspace.
        max_lifetime: keys that live on for longer, or have no end, are refused on use.
        manages: whether the management key is accepted.
        guardrails: ids by the hashes of the keys that have one.
        lists: the keys on the lists of provider keys and log destinations.
        policies: the keys that each guardrail policy is assigned to.
        mirrors: by guardrail id, the policies that a key gets with that guardrail.
        opted_out: by policy type, the keys that are exempt from the default policy.
        withheld: what the management key may not see or change.
        hangs: whether calls about attachments get no answer.
        credit: what is left of the bought credits.
        limited_at: by hash, when a key's limit was last set.
        on_make: called with what is asked for before a key is made.
        on_disable: called with a hash when a key is disabled.
        on_enable: called with a hash when a key is enabled.
        on_delete: called with a hash when a key is deleted.
    """

    now: Callable[[], datetime]
    keys: dict[str, IssuedKey] = field(default_factory=dict)
    deleted: list[str] = field(default_factory=list)
    refuses: set[str] = field(default_factory=set)
    minted: int = 0
    workspaces: set[str] | None = None
    has_default: bool = True
    max_lifetime: timedelta | None = None
    manages: bool = True
    guardrails: dict[str, str] = field(default_factory=dict)
    lists: dict[Attachment, frozenset[str]] = field(default_factory=dict)
    policies: dict[Attachment, frozenset[str]] = field(default_factory=dict)
    mirrors: dict[str, frozenset[Attachment]] = field(default_factory=dict)
    opted_out: dict[AttachmentKind, set[str]] = field(default_factory=dict)
    withheld: set[AttachmentKind] = field(default_factory=set)
    hangs: bool = False
    credit: float | None = None
    limited_at: dict[str, datetime] = field(default_factory=dict)
    on_make: Callable[[NewKeySpec], None] = lambda _: None
    on_disable: Callable[[str], None] = lambda _: None
    on_enable: Callable[[str], None] = lambda _: None
    on_delete: Callable[[str], None] = lambda _: None

    def make(self, new: NewKeySpec) -> MintedKey:
        """Create a key."""
        if not self.has(new.workspace_id):
            raise RejectedError("openrouter", "create key", "no such workspace", status=400)
        if not 1 <= len(new.name) <= 256:
            raise RejectedError("openrouter", "create key", "name: 1 to 256 characters", status=400)
        _check_limit("create key", new.limit)
        self.on_make(new)
        self.minted += 1
        plaintext = f"sk-or-v1-{self.minted:064x}"
        key = IssuedKey(
            hash=hashlib.sha256(plaintext.encode()).hexdigest(),
            name=new.name,
            disabled=False,
            created_at=self.now(),
            expires_at=new.expires_at,
            usage=0.0,
            limit=new.limit,
            limit_remaining=new.limit,
            limit_reset=new.limit_reset,
            include_byok_in_limit=new.include_byok_in_limit,
            workspace_id=new.workspace_id,
            creator_user_id=new.creator_user_id,
            external_user=new.external_user,
            tags=new.tags,
        )
        self.keys[key.hash] = key
        return MintedKey(key, Secret(plaintext))

    def change(self, key_hash: str, **fields: object) -> IssuedKey:
        """Change a key's facts, as the console or use does."""
        self.keys[key_hash] = replace(self.keys[key_hash], **fields)  # type: ignore[arg-type]
        return self.keys[key_hash]

    def set_disabled(self, key_hash: str, disabled: bool) -> IssuedKey:
        """Disable or enable a key."""
        if key_hash not in self.keys:
            raise RejectedError("openrouter", "update key", "no such key", status=404)
        (self.on_disable if disabled else self.on_enable)(key_hash)
        return self.change(key_hash, disabled=disabled)

    def set_limit(self, key_hash: str, limit: KeyLimit) -> IssuedKey:
        """Change what a key may spend."""
        if key_hash not in self.keys:
            raise RejectedError("openrouter", "update key", "no such key", status=404)
        _check_limit("update key", limit.amount)
        self.limited_at[key_hash] = self.now()
        spent = self.keys[key_hash].credits.get_period_amount(limit.reset) or 0.0
        return self.change(
            key_hash,
            limit=limit.amount,
            limit_remaining=None if limit.amount is None else limit.amount - spent,
            limit_reset=limit.reset,
            include_byok_in_limit=limit.include_byok,
        )

    def remove(self, key_hash: str) -> None:
        """Delete a key; a key that is gone counts as deleted."""
        if key_hash in self.keys:
            self.on_delete(key_hash)
            del self.keys[key_hash]
            self.guardrails.pop(key_hash, None)
            self.deleted.append(key_hash)

    def attached(self, kind: AttachmentKind) -> dict[str, frozenset[Attachment]]:
        """Return what keys are attached to."""
        self._check_right(kind)
        found = {
            each: frozenset(place for place, keys in self.lists.items() if each in keys)
            for each in self.keys
        }
        if not kind.is_allowlist:
            found = {
                key: frozenset({Attachment(kind, each)}) for key, each in self.guardrails.items()
            }
        return {
            key: frozenset(each for each in places if each.kind is kind)
            for key, places in found.items()
            if any(each.kind is kind for each in places)
        }

    def attach(self, key_hash: str, place: Attachment) -> None:
        """Attach a key, which leaves any other guardrail."""
        self._check_right(place.kind)
        if key_hash not in self.keys:
            raise TransientError("openrouter", "attach a key", "the key is not known there yet")
        if place.kind.is_allowlist and place not in self.lists:
            raise RejectedError("openrouter", "attach a key", "there is no such thing", status=404)
        if not place.kind.is_allowlist:
            is_repeat = self.guardrails.get(key_hash) == place.id
            self.guardrails[key_hash] = place.id
            for policy in () if is_repeat else self.mirrors.get(place.id, ()):
                self.assign_policy(key_hash, policy)
        elif listed := self.lists[place]:
            self._write(place, listed | {key_hash})

    def detach(self, key_hash: str, place: Attachment, new: str | None) -> None:
        """Take a key out of a guardrail, or off a list, where another one gets its place."""
        self._check_right(place.kind)
        if not place.kind.is_allowlist:
            if self.guardrails.get(key_hash) == place.id:
                del self.guardrails[key_hash]
                for policy in self.mirrors.get(place.id, ()):
                    self.policies[policy] -= {key_hash}
            return
        if place not in self.lists:
            raise RejectedError("openrouter", "detach a key", "there is no such thing", status=404)
        listed = self.lists[place]
        rest = (listed - {key_hash}) | ({new} if new is not None else set())
        if key_hash in listed and rest:
            self._write(place, rest)

    def list_policies(self) -> tuple[PolicySummary, ...]:
        """Return all guardrail policies."""
        self._check_right(AttachmentKind.GUARDRAIL)
        return tuple(
            PolicySummary(
                policy,
                affects_keys=bool(keys) or policy.kind in self.opted_out,
                mirrored_guardrails=frozenset(
                    name for name, own in self.mirrors.items() if policy in own
                ),
            )
            for policy, keys in self.policies.items()
        )

    def policies_of(self, key_hash: str) -> frozenset[Attachment]:
        """Return the policies that are assigned to a key that exists."""
        assigned = (policy for policy, keys in self.policies.items() if key_hash in keys)
        return frozenset(assigned if key_hash in self.keys else ())

    def policy_assignment(self, key_hash: str, kind: AttachmentKind) -> PolicyAssignment:
        """Return a key's assignment for one policy type."""
        self._check_right(AttachmentKind.GUARDRAIL)
        self._check_right(kind)
        own = frozenset(policy for policy in self.policies_of(key_hash) if policy.kind is kind)
        return PolicyAssignment(own, opted_out=key_hash in self.opted_out.get(kind, ()))

    def assign_policy(self, key_hash: str, policy: Attachment) -> None:
        """Assign a policy to a key, in place of any other of that type."""
        self._check_right(AttachmentKind.GUARDRAIL)
        self._check_right(policy.kind)
        if key_hash not in self.keys:
            raise RejectedError("openrouter", "assign a policy", "unknown key", status=400)
        if policy not in self.policies:
            raise RejectedError("openrouter", "assign a policy", "no such policy", status=404)
        for other in self.policy_assignment(key_hash, policy.kind).policies:
            self.policies[other] -= {key_hash}
        self.policies[policy] |= {key_hash}

    def _write(self, place: Attachment, hashes: frozenset[str]) -> None:
        live = hashes & self.keys.keys()
        if len(live) > MAX_ALLOWLIST_KEYS:
            raise TooLargeError("openrouter", "change a list", "it is full", status=400)
        self.lists[place] = live

    def _check_right(self, kind: AttachmentKind) -> None:
        if kind in self.withheld:
            raise RejectedError("openrouter", f"list {kind}s", "no permission", status=403)

    def use(self, key_hash: str, spent: float = 0.25) -> IssuedKey:
        """Let a consumer use a key."""
        usage = (self.keys[key_hash].usage or 0.0) + spent
        return self.change(key_hash, last_used_at=self.now(), usage=usage)

    def has(self, workspace: str | None) -> bool:
        """Tell whether there is such a workspace; None is the default one."""
        if workspace is None:
            return self.has_default
        return self.workspaces is None or workspace in self.workspaces

    def list_workspaces(self) -> dict[str, Workspace]:
        """Return the workspaces beside the default one."""
        found = self.workspaces
        if found is None:
            found = {each.workspace_id for each in self.keys.values() if each.workspace_id}
        return {each: Workspace(f"name of {each}") for each in found}

    def listed(self, workspace: str | None) -> tuple[IssuedKey, ...]:
        """Return the keys of one workspace."""
        if not self.has(workspace):
            operation = f"list keys of workspace {workspace or ''}".rstrip()
            status = 404 if workspace else 400
            raise RejectedError("openrouter", operation, "no such workspace", status=status)
        return tuple(key for key in self.keys.values() if key.workspace_id == workspace)

    def accepts(self, key_hash: str) -> bool:
        """Tell whether a call with that key would be let in."""
        key = self.keys.get(key_hash)
        if key is None or key.disabled or key_hash in self.refuses:
            return False
        ended = key.expires_at is not None and key.expires_at <= self.now()
        return not (ended or self.lives_too_long(key))

    def lives_too_long(self, key: IssuedKey) -> bool:
        """Tell whether the account refuses a key for its lifetime."""
        if self.max_lifetime is None:
            return False
        return key.expires_at is None or key.expires_at > self.now() + self.max_lifetime


def _check_limit(operation: str, limit: float | None) -> None:
    if limit is not None and not 0 <= limit < 1_000_000:
        raise RejectedError(
            "openrouter", operation, "limit: at least 0, below 1,000,000", status=400
        )


class FakeIssuer:
    """Implements `rotator.ports.KeyIssuer` over a `FakeAccount`, with faults."""

    def __init__(self, account: FakeAccount, faults: Faults) -> None:
        self.account = account
        self._faults = faults

    def create(self, new: NewKeySpec) -> MintedKey:
        return self._call("create", lambda: self.account.make(new), acts=True)

    def list_keys(self, workspace: str | None) -> tuple[IssuedKey, ...]:
        return self._call("list", lambda: self.account.listed(workspace))

    def list_workspaces(self) -> dict[str, Workspace]:
        return self._call("workspaces", self.account.list_workspaces)

    def get(self, key_hash: str) -> IssuedKey | None:
        return self._call("get", lambda: self.account.keys.get(key_hash))

    def set_disabled(self, key_hash: str, disabled: bool) -> IssuedKey:
        def settled() -> tuple[IssuedKey] | None:
            key = self.account.keys.get(key_hash)
            return (key,) if key is not None and key.disabled is disabled else None

        return self._call(
            "disable" if disabled else "enable",
            lambda: self.account.set_disabled(key_hash, disabled),
            acts=True,
            settle=settled,
        )

    def set_limit(self, key_hash: str, limit: KeyLimit) -> IssuedKey:
        def settled() -> tuple[IssuedKey] | None:
            key = self.account.keys.get(key_hash)
            return (key,) if key is not None and limit.matches_key(key) else None

        return self._call(
            "limit", lambda: self.account.set_limit(key_hash, limit), acts=True, settle=settled
        )

    def delete(self, key_hash: str) -> None:
        def settled() -> tuple[None] | None:
            return (None,) if key_hash not in self.account.keys else None

        self._call("delete", lambda: self.account.remove(key_hash), acts=True, settle=settled)

    def whoami(self, secret: Secret) -> KeySelfInfo | None:
        def asked() -> KeySelfInfo | None:
            key_hash = secret.sha256()
            key = self.account.keys.get(key_hash)
            if key is not None and self.account.lives_too_long(key):
                raise RejectedError(
                    "openrouter", "check key", "exceeds the maximum lifetime", status=403
                )
            if not self.account.accepts(key_hash):
                return None
            expires_at = key.expires_at if key is not None else None
            kinds = {policy.kind for policy in self.account.policies_of(key_hash)}
            guarded = key_hash in self.account.guardrails or AttachmentKind.BUDGET_POLICY in kinds
            return KeySelfInfo(
                is_management_key=False, expires_at=expires_at, has_guardrail_budget=guarded
            )

        return self._faults.call("openrouter", "whoami", asked, acts=False)

    def whoami_management(self) -> KeySelfInfo:
        return self._call("whoami_management", lambda: KeySelfInfo(is_management_key=True))

    def attached(
        self,
        kind: AttachmentKind,
        workspace: str | None,
        seconds: float,
        *,
        glance: bool = False,
    ) -> dict[str, frozenset[Attachment]]:
        del workspace, glance
        return self._attachments(f"{kind}s", lambda: self.account.attached(kind), seconds)

    def attach(self, key_hash: str, place: Attachment, seconds: float) -> None:
        effect = lambda: self.account.attach(key_hash, place)  # noqa: E731
        self._attachments("attach", effect, seconds, acts=True)

    def detach(self, key_hash: str, place: Attachment, new: str | None, seconds: float) -> None:
        effect = lambda: self.account.detach(key_hash, place, new)  # noqa: E731
        self._attachments("detach", effect, seconds, acts=True)

    def list_policies(self, workspace: str | None, seconds: float) -> tuple[PolicySummary, ...]:
        del workspace
        return self._attachments("policies", self.account.list_policies, seconds)

    def policy_assignment(
        self, key_hash: str, kind: AttachmentKind, workspace: str | None, seconds: float
    ) -> PolicyAssignment:
        del workspace
        effect = partial(self.account.policy_assignment, key_hash, kind)
        return self._attachments("assignment", effect, seconds)

    def assign_policy(
        self, key_hash: str, policy: Attachment, workspace: str | None, seconds: float
    ) -> None:
        del workspace
        effect = partial(self.account.assign_policy, key_hash, policy)
        self._attachments("attach", effect, seconds, acts=True)

    def _attachments(
        self, name: str, effect: Callable[[], T], seconds: float, *, acts: bool = False
    ) -> T:
        """Make a call about attachments, unless the service for them hangs."""

        def answered() -> T:
            if self.account.hangs:
                self._faults.sleep(seconds)
                raise TransientError("openrouter", name, "no answer")
            return effect()

        return self._call(name, answered, acts=acts, settle=lambda: None)

    def credit(self) -> float | None:
        return self._call("credit", lambda: self.account.credit)

    def _call(
        self,
        name: str,
        effect: Callable[[], T],
        *,
        acts: bool = False,
        settle: Callable[[], tuple[T] | None] = lambda: None,
    ) -> T:
        """Make a call with the management key."""

        def let_in() -> T:
            if not self.account.manages:
                raise UnauthorizedError(
                    "openrouter", name, "the management key is refused", status=401
                )
            return effect()

        return self._faults.call("openrouter", name, let_in, acts=acts, settle=settle)
