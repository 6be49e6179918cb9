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


@pytest.mark.parametrize("path", ["secret/apps", "secret/apps/shop"])
def test_a_folder_is_not_counted_as_a_secret(stand, path):
    newcomer = Newcomer(stand.folder, stand.sandbox)
    stand.sandbox.vault.write("apps/shop", {"KEY": newcomer.make_key()})
    assert "Reading 1 secret." in newcomer.call(path).output


@pytest.mark.parametrize(("age", "is_warned"), [(200, True), (2, False)])
def test_only_an_early_first_rotation_gets_a_warning(stand, age, is_warned):
    newcomer = Newcomer(stand.folder, stand.sandbox)
    stand.sandbox.vault.write("apps/shop", {"KEY": newcomer.make_key()})
    stand.times.shift += timedelta(days=age)
    output = " ".join(newcomer.call().output.split())
    assert "Reading 1 secret." in output
    assert "These dates apply if rotator starts today." in output
    assert ("make sure that its application can load a new key" in output) is is_warned
