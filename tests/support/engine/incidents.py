"""The phrases of the incidents that no reset, top-up or routine rotation may cause."""

LIMIT_LOWERED = "to enforce the configured"
LIMIT_RAISED = "so the key can spend again"
CUT_OFF = "If that was your application"
UNUSED_SUCCESSOR = "If the application is running, its requests may fail."


def classify_incident(detail: str) -> str | None:
    """Return the phrase that an incident or a `target.attention` event has, or None."""
    return next((kind for kind in (LIMIT_LOWERED, LIMIT_RAISED, CUT_OFF) if kind in detail), None)
