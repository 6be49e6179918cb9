"""OpenRouter as others have measured it. `Deviations` names the sources."""

from rotator.sandbox.openrouter import Deviations


def measured_profile() -> Deviations:
    """Return the `deviations` for the sandbox's account or a `FakeAccount`.

    Each delay is the longest that the reports allow.
    """
    return Deviations(
        propagation_seconds_missing=True,
        revoked_key_lookup_lag_seconds=66,
        # In one report, spending was incomplete after a minute, and exact three minutes later.
        spending_lag_seconds=240,
        raised_limit_lag_seconds=25,
        # This delay was not measured, so it is the usual delay of spending.
        last_used_at_lag_seconds=40,
    )
