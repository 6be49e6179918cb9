"""Keys that expire, observed with `run --once`, `status` and `check` over simulated days."""

from datetime import datetime, timedelta

import pytest

from tests.support.scenarios.expiring_keys import (
    DAY,
    AdvanceClock,
    serve_expiring_key,
    served_keys_report,
    works,
)
from tests.support.stand import Stand
from tests.support.tiers import FULL


@pytest.mark.slow
@pytest.mark.parametrize("max_lifetime", [None, 2 * DAY], ids=["any account", "a maximum lifetime"])
def test_a_target_keeps_an_application_supplied(
    stand: Stand, advance_clock: AdvanceClock, max_lifetime: timedelta | None
) -> None:
    stand.sandbox.account.max_lifetime = max_lifetime
    serve_expiring_key(stand, 2 * DAY)
    days = 20 if FULL else 6
    for _ in range(days):
        assert stand.call("run", "--once").exit_code == 0
        assert works(stand)
        assert stand.document("status")["targets"][0]["state"] == "ok"
        advance_clock(DAY)
    assert len(stand.issued()) <= days + 1


def test_a_key_that_expired_before_adoption_is_reported_and_not_replaced(
    stand: Stand, advance_clock: AdvanceClock
) -> None:
    serve_expiring_key(stand, DAY)
    advance_clock(2 * DAY)
    stand.call("run", "--once")
    output = served_keys_report(stand, code=3, state="refused")
    assert "billing-api: The served key expired before" in output
    assert "To create a new key, run `rotator rotate billing-api`" in output
    assert len(stand.issued()) == 1
    assert stand.call("rotate", "billing-api").exit_code == 0
    assert works(stand)
    assert served_keys_report(stand, code=0, state="ok") == "one target with a working key"


def test_check_warns_of_an_expiring_key_that_has_not_been_replaced(
    stand: Stand, advance_clock: AdvanceClock
) -> None:
    ends = serve_expiring_key(stand, 4 * DAY)
    stand.call("run", "--once")
    assert "expires on" not in stand.call("check").stdout
    advance_clock(3.75 * DAY)
    output = " ".join(stand.call("check").stdout.split())
    assert (
        f"billing-api: its key expires on {ends:%Y-%m-%d at %H:%M} UTC, and is not replaced yet"
        in output
    )


def set_access_end(stand: Stand, day: datetime | None) -> None:
    """Configure the day on which access ends, or no end if `day` is None."""
    key = f'key = {{ ends = "{day:%Y-%m-%d}" }}' if day is not None else ""
    stand.write()
    stand.path.write_text(f"{stand.path.read_text()}{key}\n")


@pytest.mark.slow
@pytest.mark.parametrize("again", ["at once", "after the quarantine"])
@pytest.mark.usefixtures("fixed_date")
def test_access_ends_on_the_configured_day(
    stand: Stand, advance_clock: AdvanceClock, again: str
) -> None:
    today = stand.times().replace(hour=0, minute=0, second=0, microsecond=0)
    stand.call("run", "--once")
    without_end = stand.served()
    set_access_end(stand, today + 3 * DAY)
    assert f"{today + 3 * DAY:%Y-%m-%d}" in stand.call("status", "billing-api").stdout
    assert stand.call("rotate", "billing-api").exit_code == 0
    new_hash = stand.served()
    assert stand.issued()[new_hash]["expires_at"] == f"{today + 3 * DAY:%Y-%m-%dT%H:%M:%SZ}"
    advance_clock(today + 3 * DAY - stand.times() - timedelta(minutes=1))
    assert stand.call("run", "--once").exit_code == 0
    assert works(stand)

    advance_clock(timedelta(minutes=2))
    for _ in range(6):
        assert stand.call("run", "--once").exit_code == 0
        assert not any(map(stand.sandbox.account.works, (without_end, new_hash)))
        assert "1 ended" in served_keys_report(stand, code=0, state="ended")
        if again == "at once":
            break
        advance_clock(DAY)
    assert len(stand.issued()) == 2
    assert "set `key.ends` to a later day" in " ".join(
        stand.call("check", "billing-api").stdout.split()
    )

    set_access_end(stand, None if again == "at once" else today + 30 * DAY)
    assert stand.call("run", "--once").exit_code == 0
    assert works(stand)
    assert served_keys_report(stand, code=0, state="ok") == "one target with a working key"


@pytest.mark.slow
def test_a_key_that_0_3_0_would_have_let_expire_is_replaced(
    stand: Stand, advance_clock: AdvanceClock
) -> None:
    """0.3.0 marked the key as temporary in the ledger. The next key has no such mark."""
    serve_expiring_key(stand, 20 * DAY)
    stand.call("run", "--once")
    ledger = stand.sandbox.vault.read("rotator/targets/billing-api")["data"]
    ledger["served"] |= {"lifetime_kept": True, "temporary": True}
    stand.sandbox.vault.write("rotator/targets/billing-api", ledger)
    advance_clock(13 * DAY)
    assert stand.call("run", "--once").exit_code == 0
    assert served_keys_report(stand, code=0, state="ok") == "one target with a working key"
    advance_clock(13 * DAY)
    assert works(stand)
