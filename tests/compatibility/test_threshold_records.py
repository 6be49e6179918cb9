"""The previous release runs beside the record of threshold events, and its Vault policy covers it."""

import re
from datetime import timedelta

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program
from tests.support.scenarios.existing_keys import run


@pytest.mark.usefixtures("instant_sleep")
def test_a_downgrade_and_an_upgrade_repeat_no_event(stand, released):
    old = Program(stand, released(PREVIOUS))
    events = stand.folder / "events"
    plain = f"{stand.path.read_text()}key = {{ limit = 10 }}\n"
    hook = f'[[hook]]\non = "threshold"\nat = [50]\ncall = ["sh", "-c", "echo >> {events}"]\n'
    stand.path.write_text(plain)
    policy = old.run_shifted("vault-policy").stdout
    rules = re.findall(r'path "(.+)" \{ capabilities = \[(.+)\]', policy)
    allowed = {path: set(re.findall(r"\w+", capabilities)) for path, capabilities in rules}
    stand.sandbox.vault.add_policy("previous", allowed)
    stand.environment["STAND_VAULT_TOKEN"] = stand.sandbox.vault.add_token(("previous",))

    stand.path.write_text(plain + hook)
    run(stand, "run", "--once")
    stand.sandbox.account.spend(stand.served(), 6)
    run(stand, "run", "--once")
    assert events.read_text() == "\n"

    stand.path.write_text(plain)
    for words in (("run", "--once"), ("status",), ("audit", "verify")):
        result = old.run_shifted(*words)
        assert result.returncode == 0, result.stdout + result.stderr

    stand.path.write_text(plain + hook)
    stand.times.advance(timedelta(hours=1))
    run(stand, "run", "--once")
    assert events.read_text() == "\n"
