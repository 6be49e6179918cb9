"""Saves ``--proxy`` and ``--ca-cert`` in an existing configuration."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from rotator.config import Config, SecretResolver, SecretSource, editor
from rotator.errors import ConfigurationError
from rotator.network.urls import format_origin
from rotator.services.add.model import AddPlan
from rotator.services.standalone import NetworkOptions
from rotator.wiring.credentials import resolve_proxy_url


def list_network_changes(
    network: NetworkOptions, config: Config, environ: Mapping[str, str]
) -> Iterator[tuple[str, str]]:
    """Yield each setting of ``[openrouter]`` that the options change, with a printable value."""
    if network.proxy is not None:
        try:
            current = resolve_proxy_url(
                config.openrouter.proxy, SecretResolver(environ), "openrouter.proxy"
            )
        except ConfigurationError:  # the option replaces a reference that cannot be read
            current = None
        if (current or "").rstrip("/") != network.proxy.reveal():
            yield "proxy", format_origin(network.proxy.reveal())
    if network.ca_cert not in {None, config.openrouter.ca_cert}:
        yield "ca_cert", str(network.ca_cert)


def apply_network_changes(plan: AddPlan, text: str, proxy: str | SecretSource | None = None) -> str:
    """Return the configuration's text with the plan's network settings.

    Args:
        proxy: the value for `openrouter.proxy`. Without it, the plan's printable value stands in,
            which tests the edit before a password is saved.
    """
    for name, value in plan.network_changes:
        text = editor.set_value(text, "openrouter", name, (name == "proxy" and proxy) or value)
    return text
