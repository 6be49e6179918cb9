"""Functions and constructors of 0.1.0 to 0.3.0 whose successors take other parameters.

Only the aliases in `rotator.compat` refer to this module.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Literal

from rotator.adapters.clock import SystemClock
from rotator.adapters.openrouter import OpenRouterIssuer
from rotator.adapters.vault import VaultClient, VaultSettings, login
from rotator.config import Config, SecretResolver, SecretSource
from rotator.core.model.snapshot import PlannerSettings
from rotator.core.target import SecretRef
from rotator.secret import Secret
from rotator.wiring.runtime import build_planner_settings
from rotator.wiring.standalone import create_standalone_issuer


def resolve(
    source: SecretSource,
    setting: str,
    *,
    env: Mapping[str, str],
    read_file: Callable[[Path], bytes],
    read_vault: Callable[[SecretRef], Secret | None] | None = None,
) -> Secret:
    """Return the secret that a reference points to, as `SecretResolver.read` does."""
    resolver = SecretResolver(env, read_vault or (lambda _: None), read_file=read_file)
    return resolver.read(source, setting)


def bare_issuer(base_url: str, *, file: Path | None, variable: str) -> OpenRouterIssuer:
    """Return an OpenRouter client for the management key in a file, or else in a variable."""
    source = SecretSource(env=variable) if file is None else SecretSource(file=file.absolute())
    key = SecretResolver(os.environ).read(source, "the management key")
    return create_standalone_issuer(key, base_url)


def vault_with(token: Secret, settings: VaultSettings) -> VaultClient:
    """Return a Vault client that uses the given token."""
    return VaultClient(settings, login.TokenLogin(lambda: token), SystemClock())


def limits_of(config: Config, targets: int | None = None) -> PlannerSettings:
    """Return the planner's settings, by default for the number of configured targets."""
    return build_planner_settings(config, len(config.targets) if targets is None else targets)


class Grant(login.TokenGrant):
    """`TokenGrant`, with `known` for `is_ttl_known`."""

    def __init__(
        self,
        token: Secret,
        ttl: float | None = None,
        renewable: bool = False,  # noqa: FBT001, FBT002 - released
        known: bool = True,  # noqa: FBT001, FBT002 - released
    ) -> None:
        super().__init__(token, ttl, renewable, known)


class AppRoleAuth(login.AppRoleLogin):
    """`AppRoleLogin`, with `wrapping` for `unwrapper`."""

    def __init__(
        self,
        role_id: Callable[[], Secret],
        secret_id: Callable[[], Secret],
        mount: str = "approle",
        stamp: Callable[[], object] = login.constant_stamp,
        wrapping: login.SecretIdUnwrapper | None = None,
    ) -> None:
        super().__init__(role_id, secret_id, mount, stamp, wrapping)


class JwtAuth(login.JwtLogin):
    """`JwtLogin`, with the parameter `stamp` of 0.1.0."""

    def __init__(
        self,
        method: Literal["kubernetes", "jwt"],
        role: str,
        jwt: Callable[[], Secret],
        mount: str,
        stamp: Callable[[], object] = login.constant_stamp,
    ) -> None:
        super().__init__(method, role, jwt, mount)
        object.__setattr__(self, "stamp", stamp)


class CertAuth(login.CertLogin):
    """`CertLogin`, with the parameter `stamp` of 0.1.0."""

    def __init__(
        self,
        role: str | None = None,
        mount: str = "cert",
        stamp: Callable[[], object] = login.constant_stamp,
    ) -> None:
        super().__init__(role, mount)
        object.__setattr__(self, "stamp", stamp)
