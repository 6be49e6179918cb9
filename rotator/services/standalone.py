"""Access to OpenRouter with only a management key: no configuration, no Vault, no audit file."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass

from rotator.adapters.openrouter import OpenRouterIssuer
from rotator.config import SecretSource
from rotator.secret import Secret
from rotator.wiring.standalone import create_standalone_issuer


@dataclass(frozen=True, slots=True)
class StandaloneAccess:
    """Takes the place of a configuration in the services that can work without one.

    Attributes:
        source: the file or environment variable from which the management key was read.
    """

    base_url: str
    management_key: Secret
    source: SecretSource

    def open_issuer(self) -> closing[OpenRouterIssuer]:
        """Return a context manager for an OpenRouter client that uses this management key."""
        return closing(create_standalone_issuer(self.management_key, self.base_url))
