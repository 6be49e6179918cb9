"""The spending period that the documentation's samples show."""

from __future__ import annotations

from datetime import UTC, datetime

from rotator.core.spending.usage import PeriodUsage, SpendAmount

NOVEMBER = PeriodUsage(
    datetime(2025, 11, 1, tzinfo=UTC),
    datetime(2025, 12, 1, tzinfo=UTC),
    {
        "billing-api": SpendAmount(12.5),
        "customers/acme": SpendAmount(3.0, 0.25),
        "customers/bolt": SpendAmount(4.0),
    },
)
