"""Recognizes rotator's own management key."""

from collections.abc import Collection, Iterable

from rotator.core.keys.discovery import KeyLocation
from rotator.errors import ConfigurationError, ServiceError
from rotator.wiring import Runtime


def hash_management_key(runtime: Runtime) -> str:
    """Return the SHA-256 of rotator's own management key, or "" if the key cannot be read."""
    source = runtime.config.openrouter.management_key
    try:
        return runtime.secret_resolver.read(source, "the management key").sha256()
    except ConfigurationError, ServiceError:
        return ""


def list_exposure_warnings(
    locations: Iterable[KeyLocation], key_hash: str, secrets: Collection[str]
) -> list[str]:
    """Return a warning for each copy of the management key in one of the applications' `secrets`."""
    return [
        f"the management key is in {location}. Vault grants access to whole secrets, so the "
        "application can read that key, which controls all keys of the account. Give rotator a new "
        "management key in a secret of its own, and then delete the old key"
        for location in locations
        if location.key_hash == key_hash and location.secret in secrets
    ]
