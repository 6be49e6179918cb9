"""The spending period that the documentation's samples show, and the rows of `spend --by key`."""

import csv
import io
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


def read_key_rows(stand, *words):
    """Return the rows of `spend --by key --csv`."""
    result = stand.call("spend", "--by", "key", "--csv", *words)
    assert result.exit_code == 0, result.output
    return list(csv.DictReader(io.StringIO(result.stdout)))


def read_key_amounts(stand, *words):
    """Return the name, the kind and the credits of each of those rows."""
    return [(row["name"], row["kind"], float(row["spent"])) for row in read_key_rows(stand, *words)]
