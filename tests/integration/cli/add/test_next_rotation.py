"""The rotation that `add` or `remove` previews is the one that `status` shows afterwards."""

import json
import re
from datetime import datetime, timedelta
from random import Random

import pytest

from rotator.adapters.clock import SystemClock
from rotator.config import load
from tests.support.stand import FIELD


@pytest.fixture(autouse=True)
def _one_clock(user, fixed_date, instant_sleep, monkeypatch):
    monkeypatch.setattr(SystemClock, "now", lambda _: user.stand.times())


def advance(user, days):
    user.stand.times.shift += timedelta(days=days)


def day(user, days):
    return f"{user.stand.times() + timedelta(days=days):%Y-%m-%d}"


def configure(user, old, new):
    text = user.config.read_text()
    assert old in text
    user.config.write_text(text.replace(old, new))


def assert_matches_status(user, preview, name="billing", delay=timedelta()):
    (status,) = json.loads(user.run("status", name, "--json", code=None))["targets"]
    expected = []
    if status["next_due"] and not status["hold"]:
        expected = [f"{datetime.fromisoformat(status['next_due']) + delay:%Y-%m-%d}"]
    assert re.findall(r"(?:is due on|disabled from) (\S+)", preview) == expected, preview
    return status


def set_max_age(user):
    configure(user, 'every = "30d"', 'every = "30d"\nmax_age = "45d"')
    user.wait(code=None)


def postpone_max_age(user):
    set_max_age(user)
    user.run("adopt", "billing")


def hold(user):
    user.run("hold", "billing", "--why", "freeze")


def let_a_hold_expire(user):
    user.run("hold", "billing", "--why", "freeze", "--until", day(user, 2))
    advance(user, 3)


def end_access_soon(user):
    configure(user, 'name = "billing"', f'name = "billing"\nkey = {{ ends = "{day(user, 4)}" }}')


def roll_back(user):
    user.run("rotate", "billing")
    user.run("rollback", "billing")
    set_max_age(user)


def remove_and_add_again(user):
    files = user.targets()["billing"]
    user.run("remove", "billing", "--yes")
    advance(user, 5)
    assert_matches_status(user, user.add(*files, "--name", "billing"))


def share_with_another_target(user):
    (user.store / "secret/other.env").write_text(f"{FIELD}={user.key}\n")
    (table,) = re.findall(r"(?ms)^\[\[target\]\].*?(?=^files)", user.config.read_text())
    user.config.write_text(f"{user.config.read_text()}\n{table.replace('billing', 'other')}")
    user.wait(code=None)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 3))]
)
@pytest.mark.parametrize(
    "event",
    [
        set_max_age,
        postpone_max_age,
        hold,
        let_a_hold_expire,
        end_access_soon,
        roll_back,
        remove_and_add_again,
        share_with_another_target,
    ],
)
def test_previews_match_the_status_afterwards(user, event, seed):
    random = Random(seed)
    advance(user, random.randrange(100))
    worker = user.write("worker/.env", user.key)
    assert_matches_status(user, user.add(user.env, worker, "--name", "billing"))
    event(user)
    advance(user, random.randint(1, 3))

    period = f"{random.randint(14, 40)}d"
    assert_matches_status(user, user.add("--name", "billing", "--every", period))

    preview = user.run("remove", worker, "--yes")
    status = assert_matches_status(user, preview, delay=load(user.config).targets[0].policy.grace)
    assert ("the hold ends" in preview) == bool(status["hold"])
    assert ("No rotation is scheduled" in preview) == (status["next_due"] is None)


@pytest.mark.parametrize("expires", [False, True])
def test_the_preview_of_a_new_key_matches_the_status(user, expires):
    if expires:
        user.key = user.create_key(expires_at=f"{day(user, 20)}T00:00:00Z")
    advance(user, 10)
    preview = user.add("--name", "ci", "--push", "cat > key", "--replaces", user.hash(user.key))
    assert assert_matches_status(user, preview, "ci")["next_due"]


def test_the_preview_of_a_key_that_was_pasted_into_the_secret_matches_the_status(user):
    pasted = user.create_key()
    advance(user, 50)
    worker = user.write("worker/.env", user.key)
    user.add(user.env, worker, "--name", "billing")
    postpone_max_age(user)
    advance(user, 10)
    for file in (worker, user.store / "secret/billing.env"):
        file.write_text(f"{FIELD}={pasted}\n")

    preview = user.run("remove", worker, "--yes")

    user.wait(code=None)
    assert_matches_status(user, preview, delay=load(user.config).targets[0].policy.grace)


def test_an_expired_hold_does_not_reserve_the_name_of_a_target_that_never_had_a_key(user):
    user.add(user.env)
    before = user.config.read_text()
    user.config.write_text(f'{before}\n[[target]]\nname = "shop"\nsecret = "secret/shop"\n')
    user.run("hold", "shop", "--why", "freeze", "--until", day(user, 2))
    user.config.write_text(before)
    advance(user, 3)

    preview = user.add(user.write("shop/.env", user.create_key()))

    assert "still on hold" not in preview
    assert assert_matches_status(user, preview, "shop")["next_due"]
