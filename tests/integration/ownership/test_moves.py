"""What rotator says and spares after a secret, an account or an installation has changed."""

from datetime import timedelta

import pytest

from rotator.core.keys.marker import KeyMarker
from rotator.core.keys.model import NewKeySpec
from rotator.engine.actions.deactivate import disable_keys_by_name
from rotator.sandbox.openrouter import key_hash
from tests.support.engine.harness import EngineHarness
from tests.support.scenarios.customers import GROUP, patch
from tests.support.stand import FIELD


def run(stand, command, code=0):
    result = stand.call(*command.split())
    assert result.exit_code == code, result.output
    return result.output


def edit(stand, old, new):
    stand.path.write_text(stand.path.read_text().replace(old, new))


@pytest.mark.parametrize("command", ["run --once", "rotate billing-api"])
def test_the_first_command_after_a_key_was_copied_names_its_former_location(stand, command):
    run(stand, "run --once")
    stand.put(stand.value(), "elsewhere")
    edit(stand, "apps/billing-api", "apps/elsewhere")
    assert "was copied from secret/apps/billing-api" in run(stand, command)
    assert "was copied" not in run(stand, command)


def test_another_accounts_key_needs_attention_only_once_its_customer_is_resumed(stand):
    stand.write((), more=GROUP)
    stand.sandbox.vault.write("keys/acme", {FIELD: f"sk-or-v1-{'0' * 64}"})
    patch(stand, acme={"state": "suspended"})
    for command in ("run --once", "status", "check"):
        run(stand, command)
    assert "disable it in that account" in run(stand, "customer suspend acme")
    assert "--overwrite-foreign" in run(stand, "customer resume acme", 3)


@pytest.mark.parametrize("instance", ["test", "staging"])
def test_with_copy_of_the_rule_undoes_only_its_own_disabling(
    stand, fixed_date, advance_clock, instance
):
    key = key_hash(stand.make_key())
    stand.sandbox.account.spend(key, 3)
    stand.write((), more='[unmanaged_keys]\nlimit = 1\nover_limit = "disable"\n')
    run(stand, "run --once")
    assert stand.issued()[key]["disabled"]
    advance_clock(timedelta(days=2))
    edit(stand, '"test"', f'"{instance}"')
    original = "test" if instance == "staging" else "prod"
    edit(stand, "[vault]\n", f'[vault]\ncopy_of = "{original}"\n')
    run(stand, "run --once")
    assert stand.issued()[key]["disabled"] is (instance == "staging")
    assert stand.issued()[key]["limit"] == 1


def test_a_suspension_by_name_spares_another_installation_with_the_same_instance():
    harness = EngineHarness()
    marker = KeyMarker(harness.context.identity.instance, "ff" * 8, "app", "0" * 16)
    key = harness.account.make(NewKeySpec(str(marker))).key
    assert not disable_keys_by_name(harness.context, harness.targets[0], set())
    assert harness.account.accepts(key.hash)


def test_a_renamed_copy_keeps_the_keys_that_are_newer_than_its_first_run(
    stand, fixed_date, advance_clock
):
    run(stand, "run --once")
    edit(stand, '"test"', '"staging"')
    edit(stand, "[vault]\n", '[unmanaged_keys]\nlimit = 1\n[vault]\ncopy_of = "test"\n')
    run(stand, "run --once")
    advance_clock(timedelta(hours=1))
    key = key_hash(stand.make_key())
    advance_clock(timedelta(hours=1))
    edit(stand, '"staging"', '"renamed"')
    run(stand, "adopt --all")
    run(stand, "run --once")
    assert stand.issued()[key]["limit"] == 1
