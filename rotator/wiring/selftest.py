"""OpenRouter access for `rotator selftest`, which needs neither ledgers nor an audit trail."""

from __future__ import annotations

import os
from contextlib import closing
from functools import partial

from rotator.adapters.openrouter import OpenRouterSettings
from rotator.config import Config, SecretResolver
from rotator.secret import Secret
from rotator.wiring.credentials import resolve_proxy_url
from rotator.wiring.mode import Mode
from rotator.wiring.runtime import create_runtime


def load_openrouter_access(config: Config) -> tuple[OpenRouterSettings, Secret]:
    """Return the OpenRouter connection settings and the management key.

    The key is read only once, so that deleting the test keys never depends on Vault.

    Raises:
        ConfigurationError, ServiceError: the management key cannot be read.
    """
    table, resolver = config.openrouter, SecretResolver(os.environ)
    settings = OpenRouterSettings(
        base_url=table.base_url,
        timeout=table.timeout,
        proxy=partial(resolve_proxy_url, table.proxy, resolver, "openrouter.proxy"),
        ca_cert=table.ca_cert,
    )
    setting = "openrouter.management_key"
    if table.management_key.vault is None:
        return settings, resolver.read(table.management_key, setting)
    with closing(create_runtime(config, mode=Mode.READ_ACCOUNT)) as runtime:
        return settings, runtime.secret_resolver.read(table.management_key, setting)
