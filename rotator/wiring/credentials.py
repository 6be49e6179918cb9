"""rotator's own secrets: the management key, and the credentials for Vault.

They are read each time they are needed, so a new one is used at once.
"""

from __future__ import annotations

from typing import assert_never

from rotator.adapters.vault.login import (
    AppRoleLogin,
    CertLogin,
    JwtLogin,
    LoginMethod,
    SecretIdUnwrapper,
    TokenLogin,
)
from rotator.config import Config, SecretResolver, SecretSource
from rotator.config.errors import format_key_path
from rotator.config.schema import AppRoleAuth, CertAuth, JwtAuth, KubernetesAuth, TokenAuth
from rotator.config.validation import iter_auth_sources
from rotator.engine.rate_limiter import RateLimiter
from rotator.errors import ConfigurationError, RejectedError, UnauthorizedError
from rotator.ports import Clock
from rotator.secret import Secret

COMMANDS_WITHOUT_OPENROUTER = frozenset({"status", "hold", "release"})
"""Commands that send nothing to OpenRouter, and so need no management key."""

MANAGEMENT_KEY_CACHE_SECONDS = 300.0
"""After so many seconds a management key in Vault is read again."""


def build_vault_login(config: Config, references: SecretResolver) -> LoginMethod:
    """Return the login that a table of the configuration describes."""
    auth = config.vault.auth
    match auth:
        case TokenAuth():
            token = references.reader(auth.token, "vault.auth.token")
            return TokenLogin(
                token, references.stamp(auth.token), rejected_token_advice(auth.token)
            )
        case AppRoleAuth():
            return _build_approle_login(auth, references, config.vault.namespace)
        case KubernetesAuth() | JwtAuth():
            jwt = references.reader(auth.jwt, "vault.auth.jwt")
            return JwtLogin(auth.method, auth.role, jwt, auth.mount)
        case CertAuth():
            return CertLogin(auth.role, auth.mount)
        case _:
            assert_never(auth)


def rejected_token_advice(source: SecretSource) -> str:
    """Return what to do about a rejected Vault token. rotator reads no other source than this one."""
    if source.file is not None and source.file.name == ".vault-token":
        return (
            f"rotator reads the token from {source.file}: run `vault login` (or `bao login`) again. "
            "A service needs its own login: docs/security.md#a-login-for-rotator"
        )
    if source.file is not None:
        step = f"write a valid token to {source.file}"
    elif source.env is not None:
        step = f"set {source.env} to a valid token, and start rotator again"
    else:
        step = f"store a valid token in the systemd {source}, and restart the service"
    return f"{step}. A token that was created without `-orphan` expires with its parent token"


def _build_approle_login(
    auth: AppRoleAuth, references: SecretResolver, namespace: str | None
) -> AppRoleLogin:
    sources = [auth.secret_id]
    if isinstance(auth.role_id, SecretSource):
        sources.append(auth.role_id)
        role_id = references.reader(auth.role_id, "vault.auth.role_id")
    else:
        plain = Secret(auth.role_id)
        role_id = lambda: plain  # noqa: E731 - one of two
    return AppRoleLogin(
        role_id,
        references.reader(auth.secret_id, "vault.auth.secret_id"),
        auth.mount,
        references.stamp(*sources),
        SecretIdUnwrapper(namespace) if auth.wrapped else None,
    )


class ManagementKeyProvider:
    """Reads the management key before each call.

    If it is in Vault, each read costs a call. So it is remembered for a while, unless OpenRouter refuses
    it.
    """

    def __init__(
        self, source: SecretSource, references: SecretResolver, gate: RateLimiter, clock: Clock
    ) -> None:
        self._source = source
        self._resolver = references
        self._rate_limiter = gate
        self._clock = clock
        self._cached: tuple[Secret, float] | None = None

    def __call__(self) -> Secret:
        """Return the key.

        Raises:
            Unauthorised: it cannot be read.
            Transient: it is in Vault, which does not answer now.
        """
        kept, now = self._cached, self._clock.monotonic()
        if (
            kept is not None
            and self._rate_limiter.blocked_reason() is None
            and now - kept[1] < MANAGEMENT_KEY_CACHE_SECONDS
        ):
            return kept[0]
        try:
            key = self._resolver.read(self._source, "openrouter.management_key")
        except (ConfigurationError, RejectedError) as error:
            raise UnauthorizedError("openrouter", "read the management key", str(error)) from None
        if self._source.vault is not None:
            self._cached = key, now
        return key


def resolve_proxy_url(
    proxy: str | SecretSource | None, references: SecretResolver, setting: str
) -> str | None:
    """Return the URL of a proxy, with the password if a reference has one.

    Raises:
        ConfigurationError: the reference cannot be read.
    """
    return references.read(proxy, setting).reveal() if isinstance(proxy, SecretSource) else proxy


def credential_sources(config: Config) -> tuple[tuple[str, SecretSource], ...]:
    """Return the references to what rotator itself logs in with, with the names of the settings."""
    found = [("openrouter.management_key", config.openrouter.management_key)]
    for name, proxy in (("openrouter", config.openrouter.proxy), ("vault", config.vault.proxy)):
        if isinstance(proxy, SecretSource):
            found.append((f"{name}.proxy", proxy))
    found += (
        (format_key_path(path), source) for path, source in iter_auth_sources(config.vault.auth)
    )
    return tuple(found)


def on_demand_secret_sources(config: Config) -> tuple[tuple[str, SecretSource], ...]:
    """Return the references that are read only once there is something to sign or to tell."""
    found = [("hook.secret", each.secret) for each in config.hooks if each.secret is not None]
    if config.notify is not None:
        found += [("notify.to", each) for each in config.notify.to]
    if config.http is not None and config.http.allowances is not None:
        found.append(("http.allowances", config.http.allowances))
    return tuple(found)


def validate_credential_sources(config: Config, references: SecretResolver, mode: str) -> None:
    """Read each reference once, to find mistakes before anything is sent.

    The daemon does not mind a missing file, because an agent may write it later.

    Raises:
        ConfigurationError: some cannot be read; has all of them.
    """
    problems: list[str] = []
    for setting, source in credential_sources(config):
        unused = source is config.openrouter.management_key and mode in COMMANDS_WITHOUT_OPENROUTER
        comes_later = mode == "run" and source.env is None
        if unused or comes_later or source.vault is not None:
            continue
        try:
            references.read(source, setting)
        except ConfigurationError as error:
            problems += error.problems
    if problems:
        raise ConfigurationError(tuple(problems))
