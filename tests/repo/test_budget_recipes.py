"""The recipes of the page about spending, as printed."""

import os
import shlex
import subprocess
from datetime import timedelta

import pytest

from rotator.sandbox.openrouter import ApiError, Budget
from tests.support.docs import guides
from tests.support.docs.markdown import blocks
from tests.support.programs import find_program
from tests.support.scenarios.existing_keys import run

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")

NAMES = ("billing-api", "search")


def add_to_each_target(stand, placeholder, value):
    (line,) = (block for block in blocks("toml", "spending") if placeholder in block)
    text = stand.path.read_text()
    for name in NAMES:
        text = text.replace(f'name = "{name}"\n', f'name = "{name}"\n{line}')
    stand.path.write_text(text.replace(placeholder, value))


@pytest.fixture
def account(stand):
    stand.write(NAMES, 'every = "365d"')
    run(stand, "run", "--once")
    return stand.sandbox.account


def request(stand, name):
    stand.sandbox.account.complete(f"Bearer {stand.value(name)}", {})


def test_a_team_shares_one_budget(stand, account):
    team = account.add_workspace("Team", "team")
    account.budgets.append(Budget("workspace", team, 10, "monthly"))
    add_to_each_target(stand, "WORKSPACE_ID", team)
    (command,) = guides.blocks("spending.md", "Give a team one budget")
    run(stand, *shlex.split(command)[1:])
    account.spend(stand.served("search"), 6)
    request(stand, "billing-api")
    account.spend(stand.served("billing-api"), 4)
    with pytest.raises(ApiError, match="Workspace budget"):
        request(stand, "search")
    assert "requests of billing-api, search until" in run(stand, "status", code=3)


def test_a_daily_budget_applies_beside_the_monthly_limit(stand, account):
    guardrail = account.add_guardrail()
    account.add_policy("budget", synced_from=guardrail, limit_usd=1.0, reset_interval="daily")
    add_to_each_target(stand, "GUARDRAIL_ID", guardrail)
    run(stand, "run", "--once")
    account.spend(stand.served("search"), 1)
    assert "search has spent its guardrail's budget of $1/day" in run(stand, "status", code=3)
    stand.times.advance(timedelta(days=1))
    request(stand, "search")
    run(stand, "status", code=None)
    assert stand.issued()[stand.served("search")]["limit"] == 30


def test_the_daily_summary_reaches_the_webhook(stand, account, receiver, tmp_path):
    account.spend(stand.served("search"), 1.25)
    (tmp_path / "webhook.curl").write_text(f'url = "{receiver.url.replace("json:", "http:")}"\n')
    # The command's own process would not have the test's date.
    (tmp_path / "report").write_text(stand.call("spend").output)
    stand_in = 'rotator() { [ "$*" = spend ] && cat ~/report; }\n'
    (command,) = guides.blocks("spending.md", "Post a daily summary to chat")
    folders = (find_program(name).parent for name in ("jq", "curl"))
    environment = guides.prepend_to_path({"PATH": os.defpath, "HOME": str(tmp_path)}, *folders)
    subprocess.run(
        ["bash", "-eo", "pipefail", "-c", stand_in + command], env=environment, check=True
    )
    (message,) = receiver.messages
    assert message["text"].startswith("```\nTARGET")
    assert "$1.25" in message["text"]
