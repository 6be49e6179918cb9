"""`init` and `add SECRET` announce each first rotation on the day for which it is then planned."""

import re
from datetime import datetime, timedelta

import pytest

from tests.integration.cli.init.newcomer import Newcomer

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")


@pytest.mark.table
@pytest.mark.parametrize("command", ["init", "add"])
@pytest.mark.parametrize(("age", "latest"), [(200, 7), (2, 29)])
def test_the_announced_day_is_the_planned_one(stand, command, age, latest):
    newcomer = Newcomer(stand.folder, stand.sandbox)
    key = newcomer.make_key("chatbot")
    stand.times.shift += timedelta(days=age)
    if command == "add":
        stand.sandbox.vault.write("apps/other", {"KEY": newcomer.make_key()})
        newcomer.call()
    stand.sandbox.vault.write("apps/shop", {"KEY": key})
    result = (
        newcomer.rotator("add", "secret/apps/shop", "--yes")
        if command == "add"
        else newcomer.call()
    )
    assert '"chatbot"' in result.stdout
    (announced,) = re.findall(r"(\d{4}-\d\d-\d\d) \(", result.stdout)
    assert (datetime.fromisoformat(announced).date() - stand.times().date()).days <= latest
    newcomer.rotator("run", "--once")
    assert f'"next_due":"{announced}' in newcomer.rotator("status", "shop", "--json").stdout
