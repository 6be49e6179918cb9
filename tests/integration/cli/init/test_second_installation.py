"""A second `rotator init` with one Vault: for another application, or for staging."""

import re
import shlex
from datetime import timedelta

import pytest

from tests.integration.cli.init.newcomer import Newcomer
from tests.support.command_line import run_cli
from tests.support.scenarios.existing_keys import hash_of

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")

ADVICE = "For a separate installation, such as staging, change `instance` and `state`"


def flatten(result):
    return " ".join(result.output.split())


def prepare(stand, name):
    """Return a user in a new directory, whose path in Vault has a secret `billing`."""
    (stand.folder / name).mkdir()
    user = Newcomer(stand.folder / name, stand.sandbox)
    user.environment |= {"HOME": str(stand.folder), "XDG_CONFIG_HOME": None}
    stand.sandbox.vault.write(f"{name}/billing", {"KEY": user.make_key(name)})
    return user


def read_key(stand, name):
    return stand.sandbox.vault.read(f"{name}/billing")["data"]["KEY"]


@pytest.mark.parametrize("has_run", [True, False])
def test_the_advised_settings_separate_staging_from_production(stand, has_run):
    users = {name: prepare(stand, name) for name in ("prod", "staging")}
    first_keys = {name: read_key(stand, name) for name in users}
    assert ADVICE not in flatten(users["prod"].call("secret/prod", "--yes"))
    if has_run:
        assert users["prod"].rotator("run", "--once").exit_code == 0
    output = flatten(users["staging"].call("secret/staging", "--yes"))
    assert ADVICE in output

    (link,) = re.findall(r"; see `rotator (docs [^`]+)`", output)
    settings = re.findall(r'`((instance|state) = "[^"]+")`', run_cli(*link.split()).output)
    file = users["staging"].file
    for setting, name in settings:
        line = setting.replace('"rotator/', '"secret/rotator-')  # The sandbox has only one mount.
        file.write_text(re.sub(rf"(?m)^{name} = .*", line, file.read_text()))
    for _ in range(6):
        for name, user in users.items():
            result = user.rotator("run", "--once")
            assert result.exit_code == 0, result.output
            stand.sandbox.account.spend(hash_of(read_key(stand, name)), 0.01)
        stand.times.shift += timedelta(days=9)
    working = {key_hash for key_hash, key in stand.issued().items() if not key["disabled"]}
    assert working == {hash_of(read_key(stand, name)) for name in users}
    assert working.isdisjoint(map(hash_of, first_keys.values()))


def test_a_default_configuration_with_another_state_is_not_mentioned(stand):
    prod, staging = (prepare(stand, name) for name in ("prod", "staging"))
    prod.call("secret/prod", "--yes")
    prod.file.write_text(re.sub(r"(?m)^state = .*", 'state = "secret/own"', prod.file.read_text()))
    assert ADVICE not in flatten(staging.call("secret/staging", "--yes"))


def test_a_file_that_the_default_link_names_is_not_its_own_rival(stand):
    user = prepare(stand, "prod")
    user.call("secret/prod", "--yes")
    user.file.unlink()
    assert ADVICE not in flatten(user.call("secret/prod", "--yes"))


def test_an_existing_file_is_extended_with_the_advised_command(stand):
    user = prepare(stand, "prod")
    user.call("secret/prod", "--yes")
    stand.sandbox.vault.write("apps/shop", {"KEY": user.make_key()})
    (command,) = re.findall(r"run `rotator (add [^`]+)`", flatten(user.call()))
    assert user.rotator(*shlex.split(command.replace("NAME", "shop")), "--yes").exit_code == 0
    assert "secret/apps/shop" in user.file.read_text()
