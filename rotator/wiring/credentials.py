"""rotator's own credentials: the management key, the Vault login and proxy passwords.

Credentials are read when they are used, so a replaced credential takes effect without a restart.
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

COMMANDS_WITHOUT_OPENROUTER = frozenset({"status", "hold", "release", "store"})
"""The commands that send no requests to OpenRouter, and therefore need no management key."""

MANAGEMENT_KEY_CACHE_SECONDS = 300.0
"""How long a management key that is stored in Vault is cached."""


def build_vault_login(config: Config, resolver: SecretResolver) -> LoginMethod:
    """Build the Vault login method that ``vault.auth`` describes."""
    vault = config.require_vault()
    auth = vault.auth
    match auth:
        case TokenAuth():
            token = resolver.reader(auth.token, "vault.auth.token")
            return TokenLogin(token, resolver.stamp(auth.token), rejected_token_advice(auth.token))
        case AppRoleAuth():
            return _build_approle_login(auth, resolver, vault.namespace)
        case KubernetesAuth() | JwtAuth():
            jwt = resolver.reader(auth.jwt, "vault.auth.jwt")
            return JwtLogin(auth.method, auth.role, jwt, auth.mount)
        case CertAuth():
            return CertLogin(auth.role, auth.mount)
        case _:
            assert_never(auth)


def rejected_token_advice(source: SecretSource) -> str:
    """Return how to replace a rejected Vault token, in the only source that rotator reads."""
    if source.file is not None and source.file.name == ".vault-token":
        return (
            f"rotator reads the token from {source.file}: run `vault login` (or `bao login`) again. "
            "A service needs its own login: see `rotator docs security`"
        )
    if source.file is not None:
        step = f"write a valid token to {source.file}"
    elif source.env is not None:
        step = f"set {source.env} to a valid token, and start rotator again"
    else:
        step = f"store a valid token in the systemd {source}, and restart the service"
    return f"{step}. A token that was created without `-orphan` expires with its parent token"


def _build_approle_login(
    auth: AppRoleAuth, resolver: SecretResolver, namespace: str | None
) -> AppRoleLogin:
    """Build an AppRole login that reads its credentials at each login. Nothing is read yet."""
    sources = [auth.secret_id]
    if isinstance(auth.role_id, SecretSource):
        sources.append(auth.role_id)
        role_id = resolver.reader(auth.role_id, "vault.auth.role_id")
    else:
        inline_role_id = Secret(auth.role_id)
        role_id = lambda: inline_role_id  # noqa: E731 - the other branch assigns it too
    return AppRoleLogin(
        role_id,
        resolver.reader(auth.secret_id, "vault.auth.secret_id"),
        auth.mount,
        resolver.stamp(*sources),
        SecretIdUnwrapper(namespace) if auth.wrapped else None,
    )


class ManagementKeyProvider:
    """Callable that supplies the management key for each request to OpenRouter.

    A key in a file or an environment variable is read every time. A key in Vault is cached, because
    each read costs a request. The cache is bypassed while OpenRouter rejects the key, so that a
    replacement is picked up immediately.
    """

    def __init__(
        self,
        source: SecretSource,
        resolver: SecretResolver,
        rate_limiter: RateLimiter,
        clock: Clock,
    ) -> None:
        self._source = source
        self._resolver = resolver
        self._rate_limiter = rate_limiter
        self._clock = clock
        self._cached: tuple[Secret, float] | None = None

    def __call__(self) -> Secret:
        """Return the management key.

        Raises:
            UnauthorizedError: the key cannot be read.
            TransientError: the key is stored in Vault, and Vault is unavailable.
        """
        # Worker threads call this without a lock. The key and its timestamp are one tuple that is
        # read once, so the worst outcome of a race is a redundant read from Vault.
        cached, now = self._cached, self._clock.monotonic()
        if (
            cached is not None
            and self._rate_limiter.blocked_reason() is None
            and now - cached[1] < MANAGEMENT_KEY_CACHE_SECONDS
        ):
            return cached[0]
        try:
            key = self._resolver.read(self._source, "openrouter.management_key")
        except (ConfigurationError, RejectedError) as error:
            raise UnauthorizedError("openrouter", "read the management key", str(error)) from None
        if self._source.vault is not None:
            self._cached = key, now
        return key


def resolve_proxy_url(
    proxy: str | SecretSource | None, resolver: SecretResolver, setting: str
) -> str | None:
    """Return a proxy's URL, reading it from its secret reference if the setting is a reference.

    Raises:
        ConfigurationError: the reference cannot be read.
    """
    return resolver.read(proxy, setting).reveal() if isinstance(proxy, SecretSource) else proxy


def credential_sources(config: Config) -> tuple[tuple[str, SecretSource], ...]:
    """Return the setting name and reference of each secret needed to reach OpenRouter and Vault."""
    sources = [("openrouter.management_key", config.openrouter.management_key)]
    for name, table in (("openrouter", config.openrouter), ("vault", config.vault)):
        if table is not None and isinstance(table.proxy, SecretSource):
            sources.append((f"{name}.proxy", table.proxy))
    if config.vault is not None:
        sources += (
            (format_key_path(path), source) for path, source in iter_auth_sources(config.vault.auth)
        )
    return tuple(sources)


def on_demand_secret_sources(config: Config) -> tuple[tuple[str, SecretSource], ...]:
    """Return the setting name and reference of each secret for hooks, notifications and HTTP.

    These secrets are not needed to connect, so they are read only when they are used.
    """
    sources = [("hook.secret", hook.secret) for hook in config.hooks if hook.secret is not None]
    if config.notify is not None:
        sources += [("notify.to", destination) for destination in config.notify.to]
    if config.http is not None and config.http.allowances is not None:
        sources.append(("http.allowances", config.http.allowances))
    return tuple(sources)


def validate_credential_sources(config: Config, resolver: SecretResolver, mode: str) -> None:
    """Read the credentials that a command needs, so that errors are reported before any request.

    References to Vault are skipped. The daemon also skips files, because an agent such as Vault
    Agent may write them after the daemon has started.

    Args:
        mode: the name of the command.

    Raises:
        ConfigurationError: at least one credential is unreadable. The error lists all of them.
    """
    problems: list[str] = []
    for setting, source in credential_sources(config):
        unused = source is config.openrouter.management_key and mode in COMMANDS_WITHOUT_OPENROUTER
        may_appear_later = mode == "run" and source.env is None
        if unused or may_appear_later or source.vault is not None:
            continue
        try:
            resolver.read(source, setting)
        except ConfigurationError as error:
            problems += error.problems
    if problems:
        raise ConfigurationError(tuple(problems))
