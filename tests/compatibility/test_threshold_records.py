"""The previous release runs beside the record of threshold events, and its Vault policy covers it."""

import re
from datetime import timedelta

import pytest

from tests.compatibility.history import PREVIOUS
from tests.support.releases.stages import Program
from tests.support.scenarios.customers import GROUP, patch, spend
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


@pytest.mark.usefixtures("early_in_a_month")
def test_the_previous_release_keeps_what_was_left_at_a_payment(stand, released):
    old = Program(stand, released(PREVIOUS))
    events = stand.folder / "events"
    script = f"echo $ROTATOR_MEMBER $ROTATOR_PERCENT >> {events}"
    hook = f'[[hook]]\non = "threshold"\nat = [80, 100]\ncall = ["sh", "-c", "{script}"]\n'
    stand.write([], more=GROUP.replace("monthly", "never") + hook)
    patch(stand, acme={}, beta={})
    run(stand, "run", "--once")
    spend(stand, "acme", 20)
    run(stand, "run", "--once")
    patch(stand, acme={"limit": 40})
    run(stand, "run", "--once")

    spend(stand, "beta", 17)  # The previous release then rewrites the document.
    assert old.run_shifted("run", "--once").returncode == 0
    assert events.read_text().splitlines() == ["acme 100", "beta 80"]
    for amount, new in ((13, []), (3, ["acme 80"])):
        spend(stand, "acme", amount)
        run(stand, "run", "--once")
        assert events.read_text().splitlines()[2:] == new
