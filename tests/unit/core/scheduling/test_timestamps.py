"""The timestamps that Vault and OpenRouter send, and the stricter rules for stored ones."""

import pytest

from rotator.core.scheduling.timestamps import parse_api_timestamp, parse_timestamp


@pytest.mark.parametrize("assume_utc", [False, True])
@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("2026-03-04T11:59:59.123456789Z", "2026-03-04T11:59:59.123456+00:00"),
        ("2026-03-04T14:00:00+02:00", "2026-03-04T12:00:00+00:00"),
        ("0001-01-01T00:00:00Z", "0001-01-01T00:00:00+00:00"),
        ("0001-01-01T00:00:00+23:59", None),
        ("", None),
        (None, None),
        (20260304, None),
    ],
)
def test_a_time_in_a_response_is_utc_or_unknown(value, expected, assume_utc):
    at = parse_api_timestamp(value, assume_utc=assume_utc)
    assert (at and at.isoformat()) == expected


def test_a_time_without_a_zone_is_utc_only_on_request():
    text = "2026-03-04T12:00:00"
    assert parse_api_timestamp(text) is None
    assert parse_api_timestamp(text, assume_utc=True).isoformat() == f"{text}+00:00"


@pytest.mark.parametrize("text", ["2026-03-04T12:00:00", "0001-01-01T00:00:00Z"])
def test_a_stored_time_needs_a_zone_and_a_plausible_year(text):
    with pytest.raises(ValueError, match=text):
        parse_timestamp(text)
