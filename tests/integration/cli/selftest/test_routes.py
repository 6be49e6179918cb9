"""`rotator selftest` tries every route of the OpenRouter adapter, or names it as untried."""

import re
from contextlib import closing

import pytest

from rotator.adapters.clock import SystemClock
from rotator.adapters.openrouter import OpenRouterIssuer, OpenRouterSettings
from rotator.core.keys.attachments import Attachment, AttachmentKind
from rotator.core.keys.grants import Grant
from rotator.core.keys.model import KeyLimit, NewKeySpec
from rotator.core.selftest import UNTRIED_WRITE_ROUTES
from rotator.secret import Secret
from tests.integration.cli.selftest.harness import add_key
from tests.support.stand import Stand

WITHOUT_REQUEST = {"close", "current_time", "destinations_using_key_names"}
ONLY_PROBED_ELSEWHERE = {Grant.ANALYTICS, Grant.MEMBERS}
"""The self-test names a creator instead of the first, and needs an organization for the second."""


def take_routes(stand: Stand) -> set[str]:
    """Return the routes that the sandbox has seen since the last call."""
    routes = {f"{call.method} {call.path}" for call in stand.sandbox.calls.last()}
    stand.sandbox.calls.reset()
    routes = {route for route in routes if "/00000000-" not in route}  # probes of a grant
    routes = {re.sub("[0-9a-f]{64}", "{hash}", route.replace("/api/v1", "")) for route in routes}
    return {re.sub("[0-9a-f-]{36}", "{id}", route) for route in routes}


def call_every_method(stand: Stand, issuer: OpenRouterIssuer) -> None:
    account, old = stand.sandbox.account, add_key(stand)
    allowlists = [
        Attachment(AttachmentKind.PROVIDER_KEY, account.add_list("/byok", old)),
        Attachment(
            AttachmentKind.LOG_DESTINATION, account.add_list("/observability/destinations", old)
        ),
    ]
    places = [Attachment(AttachmentKind.GUARDRAIL, account.add_guardrail(old)), *allowlists]
    policy = Attachment(AttachmentKind.MODERATION_POLICY, account.add_policy("moderation", old))
    minted = issuer.create(NewKeySpec("new"))
    new = minted.key.hash
    workspace = minted.key.workspace_id
    calls = {
        "create": [(NewKeySpec("another"),)],
        "list_keys": [(None,)],
        "list_workspaces": [()],
        "list_budgets": [(workspace,)],
        "list_workspace_wide_policies": [(60,)],
        "get": [(new,)],
        "whoami": [(minted.secret,)],
        "whoami_management": [()],
        "probe_grant": [(grant,) for grant in Grant if grant not in ONLY_PROBED_ELSEWHERE],
        "load_management_key": [()],
        "credit_totals": [()],
        "activity": [(), (new,)],
        "attached": [(place.kind, None, 60) for place in places],
        "read_allowlist": [(allowlist, 60) for allowlist in allowlists],
        "count_guardrail_assignments": [(60,)],
        "attach": [(new, place, 60) for place in places],
        "detach": [(new, place, old, 60) for place in places],
        "list_policies": [(workspace, 60)],
        "policy_assignment": [(new, policy.kind, workspace, 60)],
        "assign_policy": [(new, policy, workspace, 60)],
        "set_limit": [(new, KeyLimit(1.0, None, include_byok=False))],
        "set_disabled": [(new, True)],
        "delete": [(new,)],
    }
    public = {name for name in dir(issuer) if not name.startswith("_")}
    assert public == calls.keys() | WITHOUT_REQUEST, "add each new method to `calls`"
    for name, argument_lists in calls.items():
        for arguments in argument_lists:
            getattr(issuer, name)(*arguments)


@pytest.mark.usefixtures("instant_sleep")
def test_every_route_of_the_adapter_is_tried_or_is_a_write_that_is_named(stand: Stand) -> None:
    settings = OpenRouterSettings(base_url=stand.sandbox.openrouter_url)
    management_key = Secret(stand.sandbox.management_key)
    with closing(OpenRouterIssuer(settings, lambda: management_key, SystemClock())) as issuer:
        call_every_method(stand, issuer)
    used = take_routes(stand)
    result = stand.call("selftest", "--yes", "--verbose")
    assert result.exit_code == 0, result.output
    untried = used - take_routes(stand)
    assert untried == set(UNTRIED_WRITE_ROUTES)
    assert not any(route.startswith("GET") for route in untried)
    assert all(f"  {route}\n" in result.stdout for route in untried)
