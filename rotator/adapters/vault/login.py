"""The ways to log in to Vault: a given token, AppRole, Kubernetes, JWT and TLS certificate.

Each holds functions that read its credentials, which are called at every login and raise
`UnauthorizedError` if there is nothing to read. `rotator.adapters.vault.token` keeps the token valid.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, Protocol

from hvac.api import SystemBackend, auth_methods
from hvac.utils import format_url

from rotator.adapters.vault.connection import VaultCall, VaultConnection
from rotator.adapters.vault.errors import SERVICE
from rotator.core.scheduling.durations import MAX_DURATION
from rotator.errors import RejectedError, TransientError, UnauthorizedError
from rotator.secret import Secret


@dataclass(frozen=True, slots=True)
class TokenGrant:
    """A token, and how long it lives.

    Attributes:
        ttl: seconds that it has left, or None if it never ends.
        renewable: whether Vault renews it on request.
        is_ttl_known: whether Vault was asked for the two above.
        max_uses: for how many calls Vault takes it, or 0 if that does not matter.
    """

    token: Secret
    ttl: float | None = None
    renewable: bool = False
    is_ttl_known: bool = True
    max_uses: int = 0


class LoginMethod(Protocol):
    """One way to get a token."""

    @property
    def stamp(self) -> Callable[[], object]:
        """What changes when the credential's file is written anew, which asks for a new login."""
        ...

    def log_in(self, vault: VaultConnection) -> TokenGrant:
        """Read the credential, and log in with it.

        Raises:
            Unauthorised: the credential is refused or cannot be read.
            Transient: Vault did not answer, or cannot now.
        """
        ...


def constant_stamp() -> None:
    """The stamp of a credential that asks for no new login when it is replaced."""


@dataclass(frozen=True, slots=True)
class TokenLogin:
    """A token that somebody else obtains, such as an agent that keeps it in a file.

    Attributes:
        advice: what to do if Vault rejects the token. It names where the token comes from.
    """

    token: Callable[[], Secret]
    stamp: Callable[[], object] = constant_stamp
    advice: str = "replace it with a valid token"

    def log_in(self, vault: VaultConnection) -> TokenGrant:  # noqa: ARG002 - Vault is not asked
        """Read the token. Most commands are done before its life matters, and save that call."""
        return TokenGrant(self.token(), is_ttl_known=False)


@dataclass(frozen=True, slots=True)
class AppRoleLogin:
    """Vault's AppRole method. With `wrapping`, the secret id is response-wrapped."""

    role_id: Callable[[], Secret]
    secret_id: Callable[[], Secret]
    mount: str = "approle"
    stamp: Callable[[], object] = constant_stamp
    unwrapper: SecretIdUnwrapper | None = None

    def log_in(self, vault: VaultConnection) -> TokenGrant:
        role_id, secret_id = self.role_id(), self.secret_id()
        if self.unwrapper is not None:
            secret_id = self.unwrapper.unwrap(vault, secret_id, self.mount)
        try:
            return request_token(
                vault,
                "log in by approle",
                lambda via: auth_methods.AppRole(via).login(
                    role_id.reveal(), secret_id.reveal(), use_token=False, mount_point=self.mount
                ),
                advice="make a new secret id, and put it where vault.auth.secret_id says",
            )
        except UnauthorizedError as error:
            if error.status != 403:
                raise
            locked = "Vault may have locked the role after refused secret ids"
            told = f"{error.detail}\nwait 15 minutes, or correct vault.auth.mount: {locked}"
        raise UnauthorizedError(SERVICE, "log in by approle", told, status=403)


@dataclass(frozen=True, slots=True)
class JwtLogin:
    """Vault's Kubernetes and JWT methods, which take the same request.

    A projected token is replaced every hour; Vault's own token outlives it.
    """

    method: Literal["kubernetes", "jwt"]
    role: str
    jwt: Callable[[], Secret]
    mount: str
    stamp = staticmethod(constant_stamp)

    def log_in(self, vault: VaultConnection) -> TokenGrant:
        jwt = self.jwt()
        return request_token(
            vault,
            f"log in by {self.method}",
            lambda via: auth_methods.Kubernetes(via).login(
                self.role, jwt.reveal(), use_token=False, mount_point=self.mount
            ),
            advice=f"check auth/{self.mount} and its role {self.role} in Vault",
        )


@dataclass(frozen=True, slots=True)
class CertLogin:
    """Vault's TLS certificate method: the connection's client certificate is the credential.

    Without a role, Vault takes any that the certificate fits.
    """

    role: str | None = None
    mount: str = "cert"
    stamp = staticmethod(constant_stamp)

    def log_in(self, vault: VaultConnection) -> TokenGrant:
        # hvac's own method would read the certificate's files and set them on its adapter.
        url = format_url("/v1/auth/{mount}/login", mount=self.mount)
        body = {"name": self.role} if self.role is not None else {}
        to_do = f"check auth/{self.mount} in Vault, and vault.client_cert"
        return request_token(
            vault, "log in by cert", lambda via: via.post(url, json=body), advice=to_do
        )


class SecretIdUnwrapper:
    """Opens a response-wrapped secret id, once, and remembers what was in it.

    A wrapping token works one time only, so later logins use the remembered secret id, until
    another wrapping token is put in its place.
    https://developer.hashicorp.com/vault/docs/concepts/response-wrapping
    """

    def __init__(self, namespace: str | None = None) -> None:
        """Take the namespace that is sent with every call."""
        self._namespace = f"{namespace.strip('/')}/" if namespace else ""
        self._lock = threading.Lock()
        self._cached_secret_id: tuple[str, Secret] | None = None

    def unwrap(self, vault: VaultConnection, token: Secret, mount: str) -> Secret:
        """Return the secret id that a wrapping token holds.

        First Vault is asked where the token was made. Somebody who opened the true one could
        have put another in its place; that one was made at another path.

        Raises:
            Unauthorised: it is used or expired, or was not made by AppRole at this mount.
            Transient: Vault did not answer, or cannot now.
        """
        with self._lock:
            if self._cached_secret_id is not None and self._cached_secret_id[0] == token.sha256():
                return self._cached_secret_id[1]
            made_at = _send_wrapping_request(
                vault,
                "look up the wrapping token",
                lambda via: via.post("/v1/sys/wrapping/lookup", json={"token": token.reveal()}),
            ).get("creation_path")
            # Only our own namespace may come before the path: every token may write what it
            # likes below `cubbyhole/`, and have that wrapped.
            here = f"({re.escape(self._namespace)})?auth/{re.escape(mount)}"
            path = rf"{here}/role/[^/]+/(custom-)?secret-id"
            if not isinstance(made_at, str) or not re.fullmatch(path, made_at):
                raise UnauthorizedError(
                    SERVICE,
                    "unwrap secret_id",
                    f"the wrapping token was not made at auth/{mount}/role/ROLE/secret-id, "
                    "so the true one may have been opened\nfind out by whom, and make another",
                )
            text = _send_wrapping_request(
                vault, "unwrap secret_id", lambda via: SystemBackend(via).unwrap(), token
            ).get("secret_id")
            if not isinstance(text, str):
                raise UnauthorizedError(SERVICE, "unwrap secret_id", "there is no secret_id in it")
            self._cached_secret_id = token.sha256(), Secret(text)
            return self._cached_secret_id[1]


def _send_wrapping_request(
    vault: VaultConnection, operation: str, call: VaultCall, token: Secret | None = None
) -> Mapping[str, Any]:
    """Return what Vault says of a wrapping token."""
    try:
        return vault.send(operation, call, token).data
    except (RejectedError, UnauthorizedError) as error:
        refusal = error
    raise _to_login_error(
        refusal,
        "the wrapping token is used, expired or unknown: if rotator did not use it, the secret id has leaked\n"
        "make another",
    )


def request_token(
    vault: VaultConnection,
    operation: str,
    call: VaultCall,
    renewed: Secret | None = None,
    *,
    advice: str = "",
) -> TokenGrant:
    """Send a login, or the renewal of a token, and return what it grants. `to_do` helps if that is refused.

    Raises:
        Unauthorised: refused.
        Transient: Vault did not answer, or cannot now.
    """
    try:
        auth = vault.send(operation, call, renewed).document.get("auth")
    except (RejectedError, UnauthorizedError) as error:
        refusal = error
    else:
        text = auth.get("client_token") if isinstance(auth, dict) else None
        if not isinstance(auth, dict) or not isinstance(text, str) or not text:
            raise TransientError(SERVICE, operation, "the answer holds no token")
        token = renewed or Secret(text)
        return TokenGrant(
            token,
            parse_ttl(auth.get("lease_duration")),
            auth.get("renewable") is True,
            max_uses=auth.get("num_uses") or 0,
        )
    if "CIDR" in refusal.detail:
        advice = "allow this address in the role's `secret_id_bound_cidrs` and `token_bound_cidrs`"
    detail = refusal.detail.removesuffix(": %!w(<nil>)")  # Vault names a cause that it has not
    raise _to_login_error(refusal, f"{detail}\n{refusal.advice or advice}")


def _to_login_error(
    refusal: RejectedError | UnauthorizedError, detail: str
) -> RejectedError | UnauthorizedError:
    """Return a refusal of the credential; a redirect says nothing about it."""
    if refusal.status in range(300, 400):
        return refusal
    return UnauthorizedError(SERVICE, refusal.operation, detail, status=refusal.status)


def parse_ttl(seconds: object) -> float | None:
    """Return how long a token lives; None for ever, which Vault writes as 0."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        return None
    return float(seconds) if 0 < seconds <= MAX_DURATION.total_seconds() else None
