"""A `KeyIssuer` over the sandbox's simulated OpenRouter account, without HTTP."""

from collections.abc import Callable
from typing import Any

from rotator.adapters.openrouter.activity import _parse_row
from rotator.adapters.openrouter.keys import KeyParser, build_create_body
from rotator.core.keys.attachments import Attachment, AttachmentKind
from rotator.core.keys.grants import Grant
from rotator.core.keys.guardrail_policies import PolicyAssignment, PolicySummary
from rotator.core.keys.model import IssuedKey, KeyLimit, KeySelfInfo, NewKeySpec, Workspace
from rotator.errors import RejectedError
from rotator.ports import CreatedKey
from rotator.sandbox.openrouter import PAGE_SIZE, ApiError, OpenRouterAccount
from rotator.secret import Secret
from tests.support.fakes.faults import Faults


class SandboxIssuer:
    """Implements `rotator.ports.KeyIssuer` over a simulated account, with fault injection.

    Attributes:
        transform_entry: modifies each key entry in a response before the entry is parsed.
    """

    def __init__(self, account: OpenRouterAccount, management_key: str, faults: Faults) -> None:
        self.account = account
        self.transform_entry: Callable[[dict[str, Any]], dict[str, Any]] = lambda entry: entry
        self._authorization = f"Bearer {management_key}"
        self._faults = faults
        self._parser = KeyParser()

    def create(self, new: NewKeySpec) -> CreatedKey:
        def create() -> CreatedKey:
            body = build_create_body(new)
            response = self.account.create_key(self._authorization, body)
            return CreatedKey(self._parse_key(response["data"]), Secret(response["key"]))

        return self._call("create", create, is_write=True)

    def list_keys(self, workspace: str | None) -> tuple[IssuedKey, ...]:
        def read_all_pages() -> tuple[IssuedKey, ...]:
            keys: list[IssuedKey] = []
            query = {"include_disabled": True, "include_expired": True, "workspace_id": workspace}
            while True:
                page_query = {**query, "offset": len(keys)}
                page = self.account.list_keys(self._authorization, page_query)["data"]
                keys += map(self._parse_key, page)
                if len(page) < PAGE_SIZE:
                    return tuple(keys)

        return self._call("list", read_all_pages)

    def list_workspaces(self) -> dict[str, Workspace]:
        return {}

    def list_workspace_wide_policies(self, seconds: float) -> tuple[()]:
        return ()

    def list_budgets(self, workspace: str) -> tuple[()]:
        return ()

    def get(self, key_hash: str) -> IssuedKey | None:
        def get() -> IssuedKey | None:
            try:
                return self._parse_key(self.account.get_key(self._authorization, key_hash)["data"])
            except ApiError:
                return None

        return self._call("get", get)

    def activity(self, key_hash=None):
        def read():
            query = {} if key_hash is None else {"api_key_hash": key_hash}
            return tuple(map(_parse_row, self.account.activity(self._authorization, query)["data"]))

        return self._call("activity", read)

    def set_disabled(self, key_hash: str, disabled: bool) -> IssuedKey:
        name = "disable" if disabled else "enable"
        return self._call(name, lambda: self._update(key_hash, disabled=disabled), is_write=True)

    def set_limit(self, key_hash: str, limit: KeyLimit) -> IssuedKey:
        def update() -> IssuedKey:
            return self._update(
                key_hash,
                limit=limit.amount,
                limit_reset=limit.reset,
                include_byok_in_limit=limit.include_byok,
            )

        return self._call("limit", update, is_write=True)

    def delete(self, key_hash: str) -> None:
        self._call(
            "delete", lambda: self.account.delete_key(self._authorization, key_hash), is_write=True
        )

    def whoami(self, secret: Secret) -> KeySelfInfo | None:
        def identify() -> KeySelfInfo | None:
            try:
                self.account.current_key(f"Bearer {secret.reveal()}")
            except ApiError:
                return None
            return KeySelfInfo(is_management_key=False)

        return self._call("whoami", identify)

    def whoami_management(self) -> KeySelfInfo:
        is_personal = self.account.organization_id is None
        return KeySelfInfo(is_management_key=True, is_personal_account=is_personal)

    def probe_grant(self, grant: Grant, seconds: float) -> None:
        """A direct call needs no grant."""

    def attached(
        self, kind: AttachmentKind, workspace: str | None, seconds: float, *, glance: bool = False
    ) -> dict[str, frozenset[Attachment]]:
        del workspace, seconds, glance
        if kind.is_allowlist:
            return {}
        page = self.account.list_assignments(self._authorization, {"limit": 100})
        assignments = (
            (item["key_hash"], Attachment(kind, item["guardrail_id"])) for item in page["data"]
        )
        return {key: frozenset({attachment}) for key, attachment in assignments}

    def attach(self, key_hash: str, attachment: Attachment, seconds: float) -> None:
        del seconds
        self.account.assign(self._authorization, attachment.id, {"key_hashes": [key_hash]})

    def detach(
        self, key_hash: str, attachment: Attachment, new: str | None, seconds: float
    ) -> None:
        raise AssertionError("no key of this account is on a list")

    def count_guardrail_assignments(self, seconds: float) -> int:
        del seconds
        return self.account.list_assignments(self._authorization, {"limit": 1})["total_count"]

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
        totals = self.account.credits(self._authorization)["data"]
        return float(totals["total_credits"] - totals["total_usage"])

    def _update(self, key_hash: str, **changes: Any) -> IssuedKey:
        return self._parse_key(
            self.account.update_key(self._authorization, key_hash, changes)["data"]
        )

    def _parse_key(self, entry: dict[str, Any]) -> IssuedKey:
        key = self._parser.parse_key_entry(self.transform_entry(entry))
        assert key is not None
        return key

    def _call[T](self, name: str, effect: Callable[[], T], *, is_write: bool = False) -> T:
        """Execute a call with fault injection, and translate the sandbox's API errors."""

        def execute() -> T:
            try:
                return effect()
            except ApiError as error:
                raise RejectedError(
                    "openrouter", name, error.message, status=error.status
                ) from None

        return self._faults.call("openrouter", name, execute, is_write=is_write)
