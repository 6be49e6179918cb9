"""When a person leaves, `rotate --all` and `retire` mention each key that survives them."""

import re
import shlex
from datetime import timedelta

import pytest

from tests.support.docs.markdown import part
from tests.support.scenarios.customers import GROUP, key_of
from tests.support.scenarios.existing_keys import run
from tests.support.stand import Stand

pytestmark = pytest.mark.usefixtures("fixed_date")

CAPPED = 'key = { limit = 10, limit_reset = "monthly", over_limit = "disable" }\n'


@pytest.fixture(autouse=True)
def _installation(stand: Stand, advance_clock) -> None:
    stand.write(["shop", "search"], more=GROUP)
    run(stand, "run", "--once")
    advance_clock(timedelta(minutes=1))


def hold(stand: Stand, name: str = "shop") -> None:
    run(stand, "hold", name, "--why", "freeze")
    stand.times.advance(timedelta(minutes=1))


def find_advice(output: str) -> list[str]:
    """Return the arguments of the `rotator rotate` command that `retire` advises, if any."""
    advice = re.search(r"`rotator (rotate [^`]+)`", output)
    return shlex.split(advice[1]) if advice else []


def test_rotate_all_names_the_skipped_targets_that_keep_a_key(stand, advance_clock):
    run(stand, "customer", "add", "acme", "gone")
    run(stand, "customer", "end", "gone")
    advance_clock(timedelta(days=5))
    run(stand, "run", "--once")
    assert "keep their keys" not in run(stand, "rotate", "--all", "--yes")

    hold(stand)
    run(stand, "customer", "suspend", "acme")
    output = run(stand, "rotate", "--all", "--yes")
    kept = re.search(r"Skipped targets keep their keys: (.+?)\. ", output)
    assert set(kept[1].split(", ")) == {"shop"}
    assert "keep their keys" not in run(stand, "rotate", "--all", "--yes", "--compromised")


@pytest.mark.parametrize("has_old_key", [False, True])
def test_retire_names_a_held_target_s_served_key_and_its_advice_revokes_it(stand, has_old_key):
    if has_old_key:
        run(stand, "rotate", "shop")
    known = stand.served("shop")
    hold(stand)
    output = run(stand, "retire", "shop")
    assert f"the served key {known[:12]} is not revoked" in output
    assert find_advice(output) == ["rotate", "shop"]

    run(stand, *find_advice(output))
    assert not find_advice(run(stand, "retire", "shop"))
    assert stand.issued()[known]["disabled"]
    assert not stand.issued()[stand.served("shop")]["disabled"]


def test_retire_says_nothing_about_the_served_key_with_a_hash_or_without_a_hold(stand):
    old = stand.served("shop")
    run(stand, "rotate", "shop")
    hold(stand)
    assert "served key" not in run(stand, "retire", "shop", old[:12])
    assert "served key" not in run(stand, "retire", "search")


def test_the_advice_of_retire_revokes_the_key_of_a_held_and_suspended_customer(stand):
    run(stand, "customer", "add", "acme")
    known = key_of(stand, "acme")["hash"]
    hold(stand, "acme")
    run(stand, "customer", "suspend", "acme")
    run(stand, *find_advice(run(stand, "retire", "acme")))
    assert not find_advice(run(stand, "retire", "acme"))
    run(stand, "release", "acme")
    run(stand, "customer", "resume", "acme")
    assert stand.issued()[known]["disabled"]
    assert not key_of(stand, "acme")["disabled"]


def test_no_known_key_works_after_the_steps_of_the_manual(stand, advance_clock):
    steps = part("docs/leaked-key.md", "## If a person with access", "\n## ")
    commands = re.findall(r"`rotator ((?:rotate|retire) [^`]+)`", " ".join(steps.split()))
    (if_held,) = commands  # `keys/test_creators.py` runs the commands of the blocks.
    stand.write(["shop", "search", "capped"], more=GROUP)
    stand.path.write_text(stand.path.read_text() + CAPPED)
    run(stand, "customer", "add", "acme")
    run(stand, "run", "--once")
    stand.sandbox.account.spend(stand.served("capped"), 10.2)
    run(stand, "run", "--once", code=None)
    run(stand, "customer", "suspend", "acme")
    hold(stand)
    known = set(stand.issued())

    run(stand, "rotate", "--all", "--yes")
    run(stand, *if_held.replace("NAME", "shop").split())
    run(stand, "retire", "--all", "--yes")

    run(stand, "customer", "resume", "acme")
    advance_clock(timedelta(days=32))
    run(stand, "run", "--once")
    assert not any(map(stand.sandbox.account.works, known))
    assert stand.sandbox.account.works(stand.served("capped"))
    assert stand.sandbox.account.works(key_of(stand, "acme")["hash"])
