"""A key that two applications shared, after one of them is removed with `--revoke`."""

from datetime import timedelta

import pytest

from tests.support.scenarios.existing_keys import hash_of, run

pytestmark = pytest.mark.usefixtures("fixed_date", "advance_clock")


@pytest.mark.parametrize("has_switched", [True, False])
def test_the_key_waits_only_for_the_remaining_application(stand, has_switched):
    account = stand.sandbox.account
    stand.write(["shop", "bot"], policy='every = "90d"\ngrace = "4d"')
    shared = stand.make_key()
    account.spend(hash_of(shared), 1)
    for name in ("shop", "bot"):
        stand.put(shared, name)
    stand.times.advance(timedelta(hours=1))
    run(stand, "rotate", "shop", "bot")
    run(stand, "remove", "bot", "--revoke", "--yes")
    if has_switched:
        account.spend(stand.served("shop"), 1)
    for _ in range(3):
        stand.times.advance(timedelta(days=5))
        run(stand, "run", "--once")
    assert account.works(hash_of(shared)) is not has_switched


@pytest.mark.parametrize("rotated", ["shop", "bot"])
def test_the_command_says_if_the_removed_secret_keeps_the_key_enabled(stand, rotated):
    stand.write(["shop", "bot"])
    shared = stand.make_key()
    for name in ("shop", "bot"):
        stand.put(shared, name)
    run(stand, "rotate", rotated)
    output = run(stand, "remove", "bot", "--revoke", "--yes")
    assert ("remove the key from there" in output) is (rotated == "shop")
