"""Builds the Vault login from the configuration.

This module imports hvac, so a process that uses the embedded store must not import it.
"""

from typing import assert_never

from rotator.adapters.vault.login import (
    AppRoleLogin,
    CertLogin,
    JwtLogin,
    LoginMethod,
    SecretIdUnwrapper,
    TokenLogin,
)
from rotator.config import SecretResolver, SecretSource
from rotator.config.schema import (
    AppRoleAuth,
    CertAuth,
    JwtAuth,
    KubernetesAuth,
    TokenAuth,
    VaultConfig,
)
from rotator.secret import Secret


def build_vault_login(vault: VaultConfig, resolver: SecretResolver) -> LoginMethod:
    """Return the Vault login method that ``vault.auth`` describes, without logging in."""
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
    """Return an AppRole login that reads its credentials at each login. Nothing is read yet."""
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
