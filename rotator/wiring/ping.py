"""Connects `notify.ping` to the adapter that requests it."""

from functools import partial

from rotator.adapters.notify import send_ping
from rotator.config import Config, SecretResolver


def ping_if_configured(config: Config, resolver: SecretResolver) -> str:
    """Request the URL in `notify.ping`, if that is set. Return a warning if that fails, or ""."""
    if config.notify is None or config.notify.ping is None:
        return ""
    return send_ping(partial(resolver.read, config.notify.ping, "notify.ping"))
