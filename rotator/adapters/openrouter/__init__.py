"""Implements `rotator.ports.KeyIssuer` for OpenRouter's management API, with synchronous httpx.

`client` sends one request, `errors` and `keys` interpret the response, and `listing` handles
pagination. `issuer` decides which requests are sent once, retried, or confirmed by a read.
`attachments` and `policies` manage guardrails and allowlists.
"""

from rotator.adapters.openrouter.issuer import OpenRouterIssuer, OpenRouterSettings

__all__ = ["OpenRouterIssuer", "OpenRouterSettings"]
