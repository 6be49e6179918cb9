"""The sandbox's guardrail policies, driven by the official SDK."""

from functools import partial

import pytest
from openrouter import OpenRouter, errors
from openrouter.components import GuardrailPolicyAssignmentState

from rotator.sandbox.server import Sandbox
from tests.sandbox.caller import error_status
from tests.support.scenarios.access import custom


class Subject:
    """A new key, and the SDK's calls for its budget policy."""

    def __init__(self, sdk: OpenRouter, sandbox: Sandbox) -> None:
        created = sdk.api_keys.create(name="subject")
        self.hash, self.workspace = created.data.hash, created.data.workspace_id
        self.complete = partial(sandbox.account.complete, f"Bearer {created.key}")
        self._lookup = partial(sandbox.account.current_key, f"Bearer {created.key}")
        self._policies = sdk.guardrail_policies
        self._address = {"hash": self.hash, "workspace_id": self.workspace, "policy_type": "budget"}

    def read(self, **overrides: str | None) -> GuardrailPolicyAssignmentState:
        return self._policies.get_api_key_policy_assignment(**self._address | overrides).data

    def change(
        self, policy: str, expected: GuardrailPolicyAssignmentState, *, assigned: bool = True
    ) -> bool:
        return self._policies.change_api_key_policy_assignment(
            policy_id=policy, assigned=assigned, expected_assignment=expected, **self._address
        ).data

    def budgets(self) -> list[tuple[str, str]]:
        return [(row["scope"], row["guardrail_id"]) for row in self._lookup()["data"]["budgets"]]


@pytest.fixture
def key(sdk: OpenRouter, sandbox: Sandbox) -> Subject:
    return Subject(sdk, sandbox)


def test_an_assignment_is_a_compare_and_set_that_replaces_the_policy_of_its_type(
    sandbox: Sandbox, key: Subject
) -> None:
    account = sandbox.account
    first, second = account.add_policy("budget"), account.add_policy("budget")
    moderation = account.add_policy("moderation", key.hash)
    unassigned = key.read()

    assert key.change(first, unassigned) is True
    with pytest.raises(errors.ConflictResponseError):
        key.change(second, unassigned)
    assert key.read().policy_ids == [first]
    assert key.change(first, key.read()) is False
    assert key.change(second, key.read()) is True
    assert account.policies_of(key.hash) == {"budget": second, "moderation": moderation}
    assert key.change(second, key.read(), assigned=False) is True
    assert key.read() == unassigned
    with pytest.raises(errors.NotFoundResponseError):
        key.change(moderation, unassigned)


def test_budgets_apply_to_each_key_and_a_default_can_be_overridden_or_opted_out_of(
    sdk: OpenRouter, sandbox: Sandbox, key: Subject
) -> None:
    account, sibling = sandbox.account, Subject(sdk, sandbox)
    default = account.add_policy("budget", default=True, limit_usd=2)
    account.spend(key.hash, 2)
    assert key.read().workspace_default_policy_ids == [default]
    assert key.budgets() == [("workspace_default_key", default)]
    assert error_status(lambda: key.complete({})) == 403
    sibling.complete({})

    account.opt_out(default, key.hash)
    assert (key.read().opted_out, key.budgets()) == (True, [])
    key.complete({})

    own = account.add_policy("budget", limit_usd=5)
    key.change(own, key.read())
    assert (key.read().opted_out, key.budgets()) == (False, [("api_key", own)])
    key.complete({})
    account.spend(key.hash, 3)
    assert error_status(lambda: key.complete({})) == 403


def test_a_model_allowlist_is_enforced(sandbox: Sandbox, key: Subject) -> None:
    policy = sandbox.account.add_policy("model_availability", key.hash, allowed_models=["a/b"])
    key.complete({"model": "a/b"})
    assert error_status(lambda: key.complete({"model": "c/d"})) == 403
    sandbox.account.delete_policy(policy)
    key.complete({"model": "c/d"})


@pytest.mark.parametrize(
    ("policy_type", "sdk_name"),
    [
        ("budget", "budget"),
        ("model_availability", "model_availability"),
        ("moderation", "moderation"),
        ("rate_limit", "capacity"),
    ],
)
def test_the_sdk_lists_and_reads_policies_that_guardrail_listings_omit(
    sdk: OpenRouter, sandbox: Sandbox, key: Subject, policy_type: str, sdk_name: str
) -> None:
    sandbox.account.rate_limit_policies_available = True
    default = sandbox.account.add_policy(policy_type, default=True)
    assigned = sandbox.account.add_policy(policy_type, key.hash)
    list_policies = getattr(sdk.guardrail_policies, f"list_{sdk_name}_policies")
    get_policy = getattr(sdk.guardrail_policies, f"get_{sdk_name}_policy")

    rows = list_policies(workspace_id=key.workspace).result.data
    assert [(row.id, row.api_key_count) for row in rows] == [(default, 0), (assigned, 1)]
    page = list_policies(workspace_id=key.workspace, limit=1).result
    assert (len(page.data), page.total_count) == (1, 2)
    assert get_policy(id=assigned, workspace_id=key.workspace).data.api_key_hashes == [key.hash]
    assert key.read(policy_type=policy_type).policy_ids == [assigned]
    assert sdk.guardrails.list_key_assignments().result.data == []
    assert sdk.guardrails.list().result.data == []


def test_a_migrated_policy_follows_its_guardrail_but_not_the_reverse(
    sdk: OpenRouter, sandbox: Sandbox, key: Subject
) -> None:
    account = sandbox.account
    guardrail = account.add_guardrail(key.hash)
    policy = account.add_policy("budget", synced_from=guardrail)
    assert key.read().policy_ids == [policy]
    sdk.guardrails.bulk_unassign_keys(id=guardrail, key_hashes=[key.hash])
    assert key.read().policy_ids == []
    sdk.guardrails.bulk_assign_keys(id=guardrail, key_hashes=[key.hash])
    assert key.read().policy_ids == [policy]
    account.unassign_guardrail(key.hash)
    account.assign_policy(policy, key.hash)
    assert account.guardrail_of(key.hash) is None


def test_a_key_that_moves_loses_its_guardrail_and_policies(
    sdk: OpenRouter, sandbox: Sandbox, key: Subject
) -> None:
    account = sandbox.account
    guardrail, policy = account.add_guardrail(key.hash), account.add_policy("budget", key.hash)
    sdk.api_keys.update(hash=key.hash, workspace_id=key.workspace)
    assert (account.guardrail_of(key.hash), key.read().policy_ids) == (guardrail, [policy])
    sdk.api_keys.update(hash=key.hash, workspace_id=account.add_workspace("Other", "other"))
    assert (account.guardrail_of(key.hash), account.policies_of(key.hash)) == (None, {})


def test_an_assignment_needs_a_known_key_and_its_workspace(sandbox: Sandbox, key: Subject) -> None:
    other = sandbox.account.add_workspace("Other", "other")
    for overrides in ({"hash": "0" * 64}, {"workspace_id": other}, {"workspace_id": None}):
        with pytest.raises(errors.BadRequestResponseError):
            key.read(**overrides)
    sandbox.account.only_workspace = key.workspace
    assert key.read(workspace_id=None).policy_ids == []
    with pytest.raises(errors.ForbiddenResponseError):
        key.read(workspace_id=other)


def test_an_organization_without_policies_gets_404(
    sdk: OpenRouter, sandbox: Sandbox, key: Subject
) -> None:
    with pytest.raises(errors.ForbiddenResponseError):
        key.read(policy_type="rate_limit")
    sandbox.account.policies_available = False
    with pytest.raises(errors.NotFoundResponseError):
        key.read()
    with pytest.raises(errors.NotFoundResponseError):
        sdk.guardrail_policies.list_budget_policies(workspace_id=key.workspace)


def test_a_workspaces_key_sees_rate_limit_policies(sandbox: Sandbox, key: Subject) -> None:
    sandbox.account.rate_limit_policies_available = True
    policy = sandbox.account.add_policy("rate_limit", key.hash)
    sandbox.account.only_workspace = key.workspace
    assert key.read(policy_type="rate_limit").policy_ids == [policy]


@pytest.mark.parametrize("access", ["Read only", custom(read_only=["Guardrails"])])
def test_reading_an_assignment_needs_write_access(
    sdk: OpenRouter, sandbox: Sandbox, key: Subject, access: object
) -> None:
    sandbox.account.access = access
    assert sdk.guardrail_policies.list_budget_policies(workspace_id=key.workspace).result.data == []
    with pytest.raises(errors.ForbiddenResponseError):
        key.read()
