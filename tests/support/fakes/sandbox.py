"""The simulated OpenRouter account behind the engine's port, without HTTP."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from rotator.adapters.openrouter.keys import KeyParser, build_create_body
from rotator.core.keys.attachments import Attachment, AttachmentKind
from rotator.core.keys.guardrail_policies import PolicyAssignment, PolicySummary
from rotator.core.keys.model import IssuedKey, KeyLimit, KeySelfInfo, NewKeySpec, Workspace
from rotator.errors import RejectedError
from rotator.ports import MintedKey
from rotator.sandbox.openrouter import PAGE_SIZE, ApiError, OpenRouterAccount
from rotator.secret import Secret
from tests.support.fakes.faults import Faults

T = TypeVar("T")


class SandboxIssuer:
    """Implements `rotator.ports.KeyIssuer` over a simulated account, with faults.

    Attributes:
        shown: changes what the account says of a key before it is read.
    """

    def __init__(self, account: OpenRouterAccount, management_key: str, faults: Faults) -> None:
        self.account = account
        self.shown: Callable[[dict[str, Any]], dict[str, Any]] = lambda entry: entry
        self._authorization = f"Bearer {management_key}"
        self._faults = faults
        self._reader = KeyParser()

    def create(self, new: NewKeySpec) -> MintedKey:
        def create() -> MintedKey:
            body = build_create_body(new)
            made = self.account.create_key(self._authorization, body)
            return MintedKey(self._key(made["data"]), Secret(made["key"]))

        return self._call("create", create, acts=True)

    def list_keys(self, workspace: str | None) -> tuple[IssuedKey, ...]:
        def gather() -> tuple[IssuedKey, ...]:
            found: list[IssuedKey] = []
            query = {"include_disabled": True, "include_expired": True, "workspace_id": workspace}
            while True:
                asked = {**query, "offset": len(found)}
                page = self.account.list_keys(self._authorization, asked)["data"]
                found += map(self._key, page)
                if len(page) < PAGE_SIZE:
                    return tuple(found)

        return self._call("list", gather)

    def list_workspaces(self) -> dict[str, Workspace]:
        return {}

    def get(self, key_hash: str) -> IssuedKey | None:
        def get() -> IssuedKey | None:
            try:
                return self._key(self.account.get_key(self._authorization, key_hash)["data"])
            except ApiError:
                return None

        return self._call("get", get)

    def set_disabled(self, key_hash: str, disabled: bool) -> IssuedKey:
        name = "disable" if disabled else "enable"
        return self._call(name, lambda: self._update(key_hash, disabled=disabled), acts=True)

    def set_limit(self, key_hash: str, limit: KeyLimit) -> IssuedKey:
        def update() -> IssuedKey:
            return self._update(
                key_hash,
                limit=limit.amount,
                limit_reset=limit.reset,
                include_byok_in_limit=limit.include_byok,
            )

        return self._call("limit", update, acts=True)

    def delete(self, key_hash: str) -> None:
        self._call(
            "delete", lambda: self.account.delete_key(self._authorization, key_hash), acts=True
        )

    def whoami(self, secret: Secret) -> KeySelfInfo | None:
        def ask() -> KeySelfInfo | None:
            try:
                self.account.current_key(f"Bearer {secret.reveal()}")
            except ApiError:
                return None
            return KeySelfInfo(is_management_key=False)

        return self._call("whoami", ask)

    def whoami_management(self) -> KeySelfInfo:
        return KeySelfInfo(is_management_key=True)

    def attached(
        self, kind: AttachmentKind, workspace: str | None, seconds: float, *, glance: bool = False
    ) -> dict[str, frozenset[Attachment]]:
        del workspace, seconds, glance
        if kind.is_allowlist:
            return {}
        page = self.account.list_assignments(self._authorization, {"limit": 100})
        found = (
            (each["key_hash"], Attachment(kind, each["guardrail_id"])) for each in page["data"]
        )
        return {key: frozenset({place}) for key, place in found}

    def attach(self, key_hash: str, place: Attachment, seconds: float) -> None:
        del seconds
        self.account.assign(self._authorization, place.id, {"key_hashes": [key_hash]})

    def detach(self, key_hash: str, place: Attachment, new: str | None, seconds: float) -> None:
        raise AssertionError("no key of this account is on a list")

    def list_policies(self, workspace: str | None, seconds: float) -> tuple[PolicySummary, ...]:
        del workspace, seconds
        return ()

    def policy_assignment(
        self, key_hash: str, kind: AttachmentKind, workspace: str | None, seconds: float
    ) -> PolicyAssignment:
        raise AssertionError("this account has no guardrail policies")

    def assign_policy(
        self, key_hash: str, policy: Attachment, workspace: str | None, seconds: float
    ) -> None:
        raise AssertionError("this account has no guardrail policies")

    def credit(self) -> float | None:
        told = self.account.credits(self._authorization)["data"]
        return float(told["total_credits"] - told["total_usage"])

    def _update(self, key_hash: str, **changes: Any) -> IssuedKey:
        return self._key(self.account.update_key(self._authorization, key_hash, changes)["data"])

    def _key(self, entry: dict[str, Any]) -> IssuedKey:
        key = self._reader.parse_key_entry(self.shown(entry))
        assert key is not None
        return key

    def _call(self, name: str, effect: Callable[[], T], *, acts: bool = False) -> T:
        def answered() -> T:
            try:
                return effect()
            except ApiError as error:
                raise RejectedError(
                    "openrouter", name, error.message, status=error.status
                ) from None

        return self._faults.call("openrouter", name, answered, acts=acts)
