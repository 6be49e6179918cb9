"""What the generators of sample output and the README's tests must agree on."""

_CHAIN_FIELDS = ("chain", "seq", "prev")
_ROTATION_STEPS = ("created key", "now serves", "grace period", "disabled key", "deleted old key")


def abridge_event(event):
    """Return an audit event as the README shows it: without chain fields and null values."""
    return {
        name: value
        for name, value in event.items()
        if name not in _CHAIN_FIELDS and value is not None
    }


def abridge_log(log: str) -> str:
    """Return the line of each step of a log's first rotation."""
    lines = log.splitlines()
    return "\n".join(next(line for line in lines if step in line) for step in _ROTATION_STEPS)
