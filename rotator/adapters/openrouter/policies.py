"""Guardrail policies: list those of a workspace, and read and change a key's assignments."""

import re
from collections.abc import Callable
from functools import partial
from typing import Any

from rotator.adapters.openrouter.attachments import (
    RequestSender,
    is_text_list,
    is_valid_id,
    parse_success_body,
    start_countdown,
)
from rotator.adapters.openrouter.errors import SERVICE, RequestResult
from rotator.adapters.openrouter.listing import PAGE_OVERLAP_ROWS, PAGE_SIZE
from rotator.core.keys.attachments import Attachment, AttachmentKind
from rotator.core.keys.guardrail_policies import (
    PolicyAssignment,
    PolicySummary,
    WorkspaceWidePolicy,
)
from rotator.core.keys.model import IssuedKey, KeyLimit
from rotator.errors import (
    MissingGrantError,
    RejectedError,
    ServiceError,
    TransientError,
    UnauthorizedError,
)
from rotator.ports import Clock
from rotator.structs import Frozen

_POLICIES_PATH = "/guardrails/policies"
_ROUTES = {
    AttachmentKind.BUDGET_POLICY: "budget",
    AttachmentKind.MODEL_AVAILABILITY_POLICY: "model-availability",
    AttachmentKind.MODERATION_POLICY: "moderation",
    AttachmentKind.RATE_LIMIT_POLICY: "capacity",
}
_ORGANIZATIONS_ONLY_PATTERN = re.compile(r"only \w+ (for|to) organization(s\b|-owned| accounts)")
"""Follows the wording with which OpenRouter rejects a key's creator on a personal account."""

_BETA_TIMEOUT_SECONDS = 3.0
"""The timeout for listing rate limit policies, whose failure must not use up a rotation's time."""


class _AssignmentState(Frozen):
    """A key's assignments for one policy type. A write must quote them, as a check-and-set."""

    policy_ids: list[str]
    default_ids: list[str]
    opted_out: bool

    def to_json(self) -> dict[str, Any]:
        return {
            "policy_ids": self.policy_ids,
            "workspace_default_policy_ids": self.default_ids,
            "opted_out": self.opted_out,
        }


class PoliciesApi:
    """The guardrail policy endpoints. Threads may share an instance."""

    def __init__(
        self,
        request: RequestSender,
        get_key: Callable[[str, float], IssuedKey | None],
        clock: Clock,
    ) -> None:
        """Take a request function, and a key lookup that returns None for a deleted key."""
        self._request = request
        self._get_key = get_key
        self._clock = clock

    def list_policies(self, workspace: str | None, seconds: float) -> tuple[PolicySummary, ...]:
        """Return the policies of a workspace; see `KeyIssuer.list_policies`."""
        time_left = start_countdown(self._clock, "list guardrail policies", seconds)
        summaries: list[PolicySummary] = []
        for kind in _ROUTES:
            if kind is AttachmentKind.RATE_LIMIT_POLICY:
                summaries += self._list_beta_policies(kind, workspace, time_left())
                continue
            try:
                summaries += self._list_policies_of_kind(kind, workspace, time_left)
            except RejectedError as error:
                is_personal = error.status == 400 and self._is_personal_account(error, time_left)
                if error.status != 404 and not is_personal:
                    raise
                if kind is AttachmentKind.BUDGET_POLICY:
                    return ()  # the account does not have guardrail policies
        return tuple(dict.fromkeys(summaries))

    def _is_personal_account(
        self, rejection: RejectedError, time_left: Callable[[], float]
    ) -> bool:
        """Return whether the account is known to be personal, which explains a 400 for policies.

        In an organization, ignoring the error could take a budget from the next key. So if
        OpenRouter does not report the account's type, only the message of the rejection can show it.
        """
        try:
            caller = self._request(
                "read the account's type", "/key", _parse_caller, {}, time_left()
            )
        except MissingGrantError:
            caller = {}
        except RejectedError, UnauthorizedError:
            return False
        if "organization_id" in caller:
            return caller["organization_id"] is None
        return _ORGANIZATIONS_ONLY_PATTERN.search(rejection.detail) is not None

    def _list_beta_policies(
        self, kind: AttachmentKind, workspace: str | None, seconds: float
    ) -> list[PolicySummary]:
        """List the policies of a type that is in private beta, which most accounts cannot access.

        A 401 also means no access, because the other listings have just accepted the management
        key. After any other failure, the type is assumed to be in use, so that each key is asked.
        """
        timeout = min(seconds, _BETA_TIMEOUT_SECONDS)
        time_left = start_countdown(self._clock, "list guardrail policies", timeout)
        try:
            return self._list_policies_of_kind(kind, workspace, time_left)
        except RejectedError, UnauthorizedError:
            return []
        except ServiceError:
            return [PolicySummary(Attachment(kind, ""), affects_keys=True, is_assumed=True)]

    def _list_policies_of_kind(
        self, kind: AttachmentKind, workspace: str | None, time_left: Callable[[], float]
    ) -> list[PolicySummary]:
        """Fetch all pages of one policy type. Pages overlap, so a policy can appear twice.

        `time_left` returns the seconds that remain for the whole listing.
        """
        operation, path = f"list {_ROUTES[kind]} policies", f"{_POLICIES_PATH}/{_ROUTES[kind]}"
        summaries: list[PolicySummary] = []
        offset = 0
        while True:
            query = {"limit": str(PAGE_SIZE), "offset": str(offset), **_workspace_params(workspace)}
            page, total = self._request(
                operation, path, partial(_parse_policy_page, kind), query, time_left()
            )
            summaries += page
            if total <= offset + PAGE_SIZE:
                return summaries
            offset += PAGE_SIZE - PAGE_OVERLAP_ROWS

    def get_assignment(
        self, key_hash: str, kind: AttachmentKind, workspace: str | None, seconds: float
    ) -> PolicyAssignment:
        """Return a key's assignment for one policy type; see `KeyIssuer.policy_assignment`.

        A deleted key has an empty assignment.
        """
        operation = f"read the {kind.replace('_', ' ')} of a key"
        time_left = start_countdown(self._clock, operation, seconds)
        try:
            state = self._fetch_assignment_state(operation, key_hash, kind, workspace, time_left())
        except RejectedError as error:
            if error.status in (401, 403):
                raise
            # 400 is the response for a deleted key, but also for one that was just created.
            if error.status == 404 or self._get_key(key_hash, time_left()) is None:
                return PolicyAssignment(is_assumed=True)
            raise TransientError(
                SERVICE, error.operation, error.detail, status=error.status
            ) from None
        policies = frozenset(Attachment(kind, policy_id) for policy_id in state.policy_ids)
        return PolicyAssignment(policies, opted_out=state.opted_out and not policies)

    def assign(
        self, key_hash: str, policy: Attachment, workspace: str | None, seconds: float
    ) -> None:
        """Assign a policy to a key; see `KeyIssuer.assign_policy`.

        A concurrent change causes a 409 (`TransientError`). The caller's retry re-reads the state.
        """
        operation = f"assign the {policy} to a key"
        time_left = start_countdown(self._clock, operation, seconds)
        self._set_assigned(operation, key_hash, policy, workspace, time_left, assigned=True)

    def unassign(self, key_hash: str, policy: Attachment, seconds: float) -> None:
        """Remove a policy from a key. A deleted key needs no change."""
        operation = f"remove the {policy} from a key"
        time_left = start_countdown(self._clock, operation, seconds)
        if (key := self._get_key(key_hash, time_left())) is not None:
            workspace = key.workspace_id
            self._set_assigned(operation, key_hash, policy, workspace, time_left, assigned=False)

    def _set_assigned(
        self,
        operation: str,
        key_hash: str,
        policy: Attachment,
        workspace: str | None,
        time_left: Callable[[], float],
        *,
        assigned: bool,
    ) -> None:
        """Assign or unassign a policy by check-and-set, unless the key is in that state already."""
        fetch = partial(self._fetch_assignment_state, operation, key_hash, policy.kind, workspace)
        state = fetch(time_left())
        if (policy.id in state.policy_ids) is assigned:
            return
        body = {
            "policy_type": _policy_type(policy.kind),
            "policy_id": policy.id,
            "assigned": assigned,
            "expected_assignment": state.to_json(),
            **_workspace_params(workspace),
        }
        path = _assignment_path(key_hash)
        response = self._request(
            operation, path, parse_success_body, seconds=time_left(), method="PUT", body=body
        )
        if response.get("data") is True:
            return
        state = fetch(time_left())
        if (policy.id in state.policy_ids) is not assigned:
            raise TransientError(SERVICE, operation, "OpenRouter did not confirm the assignment")

    def _fetch_assignment_state(
        self,
        operation: str,
        key_hash: str,
        kind: AttachmentKind,
        workspace: str | None,
        seconds: float,
    ) -> _AssignmentState:
        """Fetch and return a key's assignments for one policy type. `seconds` is the timeout."""
        query = {"policy_type": _policy_type(kind), **_workspace_params(workspace)}
        return self._request(
            operation, _assignment_path(key_hash), _parse_assignment_state, query, seconds
        )


def _assignment_path(key_hash: str) -> str:
    """Return the API path of a key's policy assignments. Reject a hash that is not URL-safe."""
    if not is_valid_id(key_hash):
        raise RejectedError(SERVICE, "read the policies of a key", "not sent: invalid key hash")
    return f"{_POLICIES_PATH}/assignments/api-keys/{key_hash}"


def _policy_type(kind: AttachmentKind) -> str:
    """Return the API's name of a policy type, such as ``budget``."""
    return kind.removesuffix("_policy")


def _workspace_params(workspace: str | None) -> dict[str, str]:
    """Return the ``workspace_id`` parameter, or nothing for the default workspace (None)."""
    return {"workspace_id": workspace} if workspace else {}


def _parse_policy_page(
    kind: AttachmentKind, result: RequestResult
) -> tuple[list[PolicySummary], int] | None:
    """Return a page of policies and the total count, or None if the response is malformed."""
    body = result.success_body or {}
    rows, total = body.get("data"), body.get("total_count")
    if not isinstance(rows, list) or type(total) is not int:
        return None
    summaries = []
    for row in rows:
        if not isinstance(row, dict) or not is_valid_id(row.get("id")):
            return None
        # Without a count, assume that keys have the policy.
        is_default = bool(row.get("is_workspace_default"))
        count = row.get("api_key_count")
        affects_keys = count != 0 or is_default
        migrated_from = row.get("legacy_guardrail_ids")
        in_sync = row.get("is_legacy_mapped") is True  # if in doubt, copy the policy
        mirrors = frozenset(migrated_from if in_sync and is_text_list(migrated_from) else ())
        policy = Attachment(kind, row["id"])
        budget = _parse_budget(row.get("config"))
        summaries.append(
            PolicySummary(policy, affects_keys, mirrors, is_default, budget=budget, key_count=count)
        )
    return summaries, total


def parse_workspace_wide_policies(result: RequestResult) -> tuple[WorkspaceWidePolicy, ...] | None:
    """Return the account's budget policies, or None if the response is a failure or malformed."""
    if result.error and result.status in (400, 403, 404):
        return ()  # The account has no such policies, or the management key may not see them.
    rows = (result.success_body or {}).get("data")
    if not isinstance(rows, list):
        return None
    policies = []
    for row in rows:
        if isinstance(row, dict) and row.get("policy_type") == "budget":
            covered, exempt = row.get("workspace_ids"), row.get("opted_out_workspace_ids")
            if not is_text_list(covered) or not is_text_list(exempt):
                return None
            budget = _parse_budget(row.get("config"))
            is_default = row.get("is_default") is True
            policies.append(
                WorkspaceWidePolicy(budget, is_default, frozenset(covered), frozenset(exempt))
            )
    return tuple(policies)


def _parse_budget(config: object) -> KeyLimit | None:
    """Return a policy's budget, or None if it has none. $0 is a deliberate stop, and no budget."""
    match config:
        case {
            "limit_usd": int() | float() as amount,
            "reset_interval": None | "daily" | "weekly" | "monthly" as reset,
            **rest,
        } if amount > 0:
            return KeyLimit(amount, reset, rest.get("include_byok_in_budgets") is True)
    return None


def _parse_assignment_state(result: RequestResult) -> _AssignmentState | None:
    """Return the assignment state in a response, or None if it is malformed."""
    data = (result.success_body or {}).get("data")
    if not isinstance(data, dict):
        return None
    assigned, defaults = data.get("policy_ids"), data.get("workspace_default_policy_ids")
    opted_out = data.get("opted_out")
    if not is_text_list(assigned) or not is_text_list(defaults) or not isinstance(opted_out, bool):
        return None
    return (
        _AssignmentState(assigned, defaults, opted_out) if all(map(is_valid_id, assigned)) else None
    )


def _parse_caller(result: RequestResult) -> dict[str, Any] | None:
    """Return the fields with which the management key describes itself, or None."""
    data = (parse_success_body(result) or {}).get("data")
    return data if isinstance(data, dict) else None
