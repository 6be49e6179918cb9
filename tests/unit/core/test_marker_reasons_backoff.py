"""Key name markers, reason codes, and the backoff after a failure."""

import re
from copy import replace
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rotator.core.keys.marker import KeyMarker, parse_marker
from rotator.core.ledger.model import FailureRecord
from rotator.core.model.actions import Finding
from rotator.core.model.backoff import FailureCause, build_next_failure, build_target_failure
from rotator.core.reasons import Reason
from rotator.core.scheduling.schedule import BACKOFF_BASE, BACKOFF_CAP, compute_backoff
from rotator.core.scheduling.timestamps import is_plausible_timestamp
from rotator.core.target import SecretRef
from tests.support.samples.builders import (
    DAY,
    FAILURE,
    HOUR,
    INSTALLATION,
    MINUTE,
    NONCE,
    NOW,
    ledger,
    marked,
    served,
    snapshot,
    target,
    without_ledger,
)

# Markers.

names = st.from_regex(r"[a-z0-9][a-z0-9._-]{0,62}", fullmatch=True)
hexes = st.from_regex(r"[0-9a-f]{16}", fullmatch=True)


@given(st.builds(KeyMarker, instance=names, installation=hexes, target=names, nonce=hexes))
def test_every_marker_is_read_back_from_its_text(marker: KeyMarker) -> None:
    assert parse_marker(str(marker)) == marker


@pytest.mark.parametrize("instance", ["prod", "p" * 63])
@pytest.mark.parametrize("customer", ["c", "c" * 128])
def test_a_name_is_no_longer_than_openrouter_takes_and_says_whose_key_it_is(
    instance: str, customer: str
) -> None:
    marker = KeyMarker(instance, "0" * 16, f"{'g' * 63}/{customer}", "1" * 16)
    assert len(str(marker)) <= 256
    parsed = parse_marker(str(marker))
    assert parsed is not None
    assert replace(parsed, instance=instance) == marker
    assert instance.startswith(parsed.instance)


@given(st.text())
def test_any_other_name_is_no_marker(name: str) -> None:
    assert parse_marker(name) is None or str(parse_marker(name)) == name


@pytest.mark.parametrize(
    "name",
    [
        "",
        "rotator",
        marked() + "0",
        marked() + "\n",
        " " + marked(),
        marked() + " copy",
        "my " + marked(),
        marked().upper(),
        marked().replace("rotator", "rotate"),
        marked() + "/" + NONCE + "/" + NONCE,
        f"rotator/prod/{INSTALLATION}/{NONCE}",
        f"rotator/prod/{INSTALLATION}/bil/li/ng/{NONCE}",
        f"rotator/-prod/{INSTALLATION}/billing/{NONCE}",
        f"rotator/prod/{INSTALLATION}/{'b' * 64}/{NONCE}",
        f"rotator/prod/{INSTALLATION[:-1]}/billing/{NONCE}",
        f"rotator/prod/{INSTALLATION}/billing/{NONCE[:-1]}g",
    ],
)
def test_a_marker_is_parsed_whole_and_never_by_prefix(name: str) -> None:
    assert parse_marker(name) is None


# Reasons.


def test_every_reason_has_one_sentence_of_meaning() -> None:
    for reason in Reason:
        assert re.fullmatch(r"[A-Z][^.]*\.", reason.meaning), reason
    assert len({reason.meaning for reason in Reason}) == len(Reason)


def test_codes_are_lower_case_words() -> None:
    assert all(re.fullmatch(r"[a-z]+(_[a-z]+)*", reason) for reason in Reason)
    assert all(reason.name.lower() == reason.value for reason in Reason)


def test_a_finding_is_its_reasons_meaning_followed_by_the_detail() -> None:
    assert Finding(Reason.HELD, "By ops: audit.").sentence == (
        "The target is on hold. By ops: audit."
    )
    assert Finding(Reason.HELD).sentence == "The target is on hold."


def test_a_secret_reference_is_formatted_as_path_and_field() -> None:
    assert str(SecretRef("secret/apps/billing", "KEY")) == "secret/apps/billing#KEY"


# Failures.

NO_RESPONSE = FailureCause(Reason.UNAVAILABLE, "no answer")


def next_failure(
    before: FailureRecord | None = None,
    *,
    retry_after: timedelta = timedelta(),
    left: timedelta | None = None,
) -> FailureRecord:
    """Return the failure record after one more failed attempt."""
    cause = FailureCause(Reason.UNAVAILABLE, "no answer", retry_after.total_seconds())
    expires_at = NOW + left if left is not None else None
    return build_next_failure("billing", before, cause, NOW, expires_at)


def test_consecutive_failures_back_off_up_to_a_cap() -> None:
    waits = []
    before = None
    for count in range(1, 15):
        before = next_failure(before)
        assert (before.count, before.since) == (count, NOW)
        waits.append(before.next_try - NOW)
    assert all(BACKOFF_BASE / 2 <= wait <= BACKOFF_CAP for wait in waits)
    assert waits[5] > waits[2] > waits[0]
    assert waits[-1] > BACKOFF_CAP / 2


def test_consecutive_failures_keep_the_first_time_and_increase_the_count() -> None:
    after = next_failure(FAILURE)
    assert (after.since, after.count) == (FAILURE.since, FAILURE.count + 1)


def test_retry_after_is_obeyed_even_beyond_the_cap() -> None:
    assert next_failure(retry_after=5 * HOUR).next_try == NOW + 5 * HOUR
    assert next_failure(retry_after=5 * HOUR, left=-MINUTE).next_try == NOW + 5 * HOUR
    assert next_failure(retry_after=timedelta(seconds=1)).next_try > NOW + timedelta(seconds=1)


def test_a_wait_is_never_longer_than_the_served_key_has_left() -> None:
    assert next_failure(FAILURE, left=MINUTE).next_try == NOW + MINUTE / 2
    assert next_failure(retry_after=5 * HOUR, left=MINUTE).next_try == NOW + MINUTE / 2
    assert next_failure(FAILURE, left=90 * DAY) == next_failure(FAILURE)


def test_a_key_that_lives_for_minutes_gets_many_tries_before_it_expires() -> None:
    tries, left, before = 0, 10 * MINUTE, replace(FAILURE, count=20)
    while left > MINUTE:
        left -= next_failure(before, left=left).next_try - NOW
        tries += 1
    assert tries > 10


def test_once_the_served_key_has_expired_a_retry_comes_soon_however_often_it_failed() -> None:
    often = replace(FAILURE, count=20)
    assert next_failure(often).next_try - NOW > BACKOFF_CAP / 2
    for left in (timedelta(), -MINUTE, -90 * DAY):
        assert (
            NOW + BACKOFF_BASE / 2 <= next_failure(often, left=left).next_try <= NOW + BACKOFF_BASE
        )


def test_a_new_failure_continues_the_count_in_the_ledger() -> None:
    expiring = served(expires_at=NOW + MINUTE)
    observed = snapshot(ledger(served=expiring, failure=FAILURE))
    after = build_target_failure(observed, NO_RESPONSE)
    assert (after.count, after.next_try) == (FAILURE.count + 1, NOW + MINUTE / 2)
    nothing = build_target_failure(snapshot(ledger(served=None)), NO_RESPONSE)
    assert (nothing.count, nothing.since) == (1, NOW)
    assert build_target_failure(without_ledger(), NO_RESPONSE).count == 1


def test_a_first_expired_claim_is_retried_immediately_and_a_second_one_backs_off() -> None:
    expired = FailureCause(Reason.CLAIM_EXPIRED, "a process died")
    first = build_next_failure("billing", None, expired, NOW)
    assert first.next_try == NOW
    assert build_next_failure("billing", first, expired, NOW).next_try > NOW


@pytest.mark.parametrize(
    ("at", "believed"),
    [
        (datetime(1970, 1, 1, tzinfo=UTC), True),
        (datetime(1969, 12, 31, 23, 59, 59, 999999, tzinfo=UTC), False),
        (datetime(2499, 12, 31, 23, 59, 59, 999999, tzinfo=UTC), True),
        (datetime(2500, 1, 1, tzinfo=UTC), False),
    ],
)
def test_a_timestamp_is_plausible_from_1970_to_2499(at: datetime, believed: bool) -> None:
    assert is_plausible_timestamp(at) is believed


def test_the_backoff_is_jittered_by_target_name() -> None:
    waits = {
        build_target_failure(snapshot(target=target(name=name)), NO_RESPONSE).next_try
        for name in ("billing", "payroll", "crm")
    }
    assert waits == {NOW + compute_backoff(1, name) for name in ("billing", "payroll", "crm")}
