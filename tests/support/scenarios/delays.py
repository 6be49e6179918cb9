"""The delays that have been measured on the real OpenRouter. `Deviations` names the source."""

from __future__ import annotations

from rotator.sandbox.openrouter import Deviations


def measured_delays() -> Deviations:
    """Return the longest delays. `last_used_at` was not measured, and lags like the spending."""
    return Deviations(
        spending_lag_seconds=40, raised_limit_lag_seconds=25, last_used_at_lag_seconds=40
    )
