"""`rotator retire --all` disables the old keys that it has listed, and no other key."""

import signal
from datetime import timedelta

import click
import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.integration.cli.json_shapes import SHOWN, assert_same_shape
from tests.support.docs.documented_commands import confirm_at_a_terminal
from tests.support.scenarios.customers import GROUP
from tests.support.scenarios.existing_keys import run
from tests.support.stand import Stand

pytestmark = pytest.mark.usefixtures("fixed_date")


def list_working(stand: Stand) -> set[str]:
    return set(filter(stand.sandbox.account.works, stand.issued()))


def deny(stand: Stand, path: str) -> None:
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="vault", path=path, status=403, count=None)
    )


def answer_after(monkeypatch, action) -> None:
    """Confirm at a terminal, after `action` has run while the question was open."""
    confirm_at_a_terminal(monkeypatch)
    monkeypatch.setattr(click, "confirm", lambda *_, **__: action() or True)


@pytest.fixture
def old(stand: Stand, advance_clock) -> set[str]:
    """The old keys of two targets and a customer, which all work."""
    stand.write(["shop", "search"], more=GROUP)
    run(stand, "customer", "add", "acme")
    run(stand, "run", "--once")
    keys = set(stand.issued())
    advance_clock(timedelta(minutes=1))
    run(stand, "rotate", "--all", "--yes")
    assert (len(keys), len(list_working(stand))) == (3, 6)
    return keys


def test_the_keys_are_listed_and_disabled_after_one_confirmation(stand, old, monkeypatch):
    working = list_working(stand)
    assert "add --yes" in run(stand, "retire", "--all", code=2)
    confirm_at_a_terminal(monkeypatch)
    declined = run(stand, "retire", "--all", code=1, stdin="n\n")
    assert {key for key in working if key[:12] in declined} == old
    run(stand, "run", "--once")
    assert list_working(stand) == working

    output = run(stand, "retire", "--all", stdin="y\n")

    assert output.count("Disable 3 old keys now") == 1
    assert all(f"{key[:12]} is disabled" in output for key in old)
    assert list_working(stand) == working - old
    assert "No target has an old key" in run(stand, "retire", "--all")
    assert "no problems" in run(stand, "audit", "verify", str(stand.audit))


def test_the_json_has_a_document_for_each_target(stand, old):
    targets = stand.document("retire", "--all", "--yes")["targets"]
    assert [target["name"] for target in targets] == ["shop", "search", "customers/acme"]
    assert {key for target in targets for key in target["disabled"]} == old
    assert_same_shape(targets[0], SHOWN["retire"])


@pytest.mark.slow
def test_a_key_that_becomes_old_during_the_question_keeps_working(stand, old, monkeypatch):
    replaced = stand.served("shop")
    answer_after(monkeypatch, lambda: stand.run("rotate", "shop").check_returncode())
    run(stand, "retire", "--all")
    assert stand.served("shop") != replaced
    assert list_working(stand) == set(stand.issued()) - old


def test_a_signal_leaves_the_remaining_keys_alone(stand, old, monkeypatch):
    working = list_working(stand)

    def confirm_and_interrupt(*_, **__):
        signal.raise_signal(signal.SIGTERM)
        return True

    monkeypatch.setattr("rotator.cli.commands.retire.is_confirmed", confirm_and_interrupt)
    assert "shop: skipped: asked to stop" in run(stand, "retire", "--all", code=1)
    run(stand, "run", "--once")
    assert list_working(stand) == working


def test_nothing_is_written_without_a_confirmation_or_for_a_disabled_key(stand, old):
    run(stand, "retire", "shop")
    stand.write(["shop", "search", "without-ledger"], more=GROUP)
    before = stand.state()
    run(stand, "retire", "--all", code=2)
    run(stand, "retire", "shop")
    assert stand.state() == before


def test_a_key_that_was_enabled_again_is_listed_too(stand, old):
    run(stand, "retire", "--all", "--yes")
    enabled = min(old)
    stand.sandbox.account.set_disabled(enabled, disabled=False)
    assert enabled[:12] in run(stand, "retire", "--all", code=2)
    assert stand.sandbox.account.works(enabled)
    run(stand, "retire", "--all", "--yes")
    assert not list_working(stand) & old


def test_a_renamed_target_s_old_key_is_disabled_before_any_run(stand, old):
    stand.path.write_text(stand.path.read_text().replace('name = "shop"', 'name = "store"'))
    assert "left alone" not in run(stand, "retire", "--all", "--yes")
    assert not list_working(stand) & old


def test_a_held_target_s_served_key_is_named_even_without_an_old_key(stand, old):
    run(stand, "retire", "shop")
    stand.times.advance(timedelta(minutes=1))
    run(stand, "hold", "shop", "--why", "freeze")
    output = run(stand, "retire", "--all", "--yes")
    assert output.count("is not revoked") == 1
    assert f"shop: the served key {stand.served('shop')[:12]} is not revoked" in output


def test_a_removed_target_s_keys_are_named(stand, old):
    run(stand, "remove", "search", "--yes")
    output = run(stand, "retire", "--all", "--yes")
    (survivor,) = list_working(stand) & old
    assert f"`rotator keys disable {survivor[:12]}`" in output
    run(stand, "keys", "disable", survivor[:12], "--yes")
    assert not list_working(stand) & old


def test_an_unreadable_customer_list_fails_before_any_change(stand, old):
    deny(stand, "*/data/customers")
    assert "secret/customers" in run(stand, "retire", "--all", "--yes", code=1)
    assert old <= list_working(stand)


def test_a_target_with_an_unusable_ledger_fails_and_does_not_stop_the_others(stand, old):
    stand.sandbox.vault.write("rotator/targets/search", {"schema": "damaged"})
    output = run(stand, "retire", "--all", "--yes", "--timeout", "1s", code=1)
    assert "list the old keys of search" in output
    assert len(list_working(stand) & old) == 1


@pytest.mark.parametrize("arguments", ["", "--yes", "shop --all --yes", "shop search acme --yes"])
def test_anything_but_one_name_or_all_is_a_usage_error(stand, arguments):
    run(stand, "retire", *arguments.split(), code=2)
