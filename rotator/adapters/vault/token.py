"""The one Vault token of all threads, kept valid: renewed, replaced, and read again when it changed."""

from __future__ import annotations

import math
import random
import threading
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import count

from hvac.api import auth_methods

from rotator.adapters.vault.connection import VaultConnection
from rotator.adapters.vault.login import (
    LoginMethod,
    TokenGrant,
    TokenLogin,
    parse_ttl,
    request_token,
)
from rotator.errors import ServiceError, TransientError, UnauthorizedError
from rotator.ports import Clock
from rotator.secret import Secret

RENEW_AT_TTL_FRACTION = 2 / 3
"""The share of its life after which a token is renewed, at the latest."""
RENEW_JITTER_FRACTION = 1 / 15
"""The share by which it may be renewed earlier, so that replicas do not come at once."""
MIN_RENEWED_TTL_FRACTION = 0.9
"""A renewal that gives less than this share of the last one shows that the token's end is near."""

FIRST_LOOKUP_DELAY_SECONDS = 60.0
"""Seconds after which Vault is asked how long a token lives that somebody else obtained."""
REFRESH_RETRY_SECONDS = 10.0
"""Seconds between two tries to renew a token or to use a new credential, while the old one works."""
MIN_RELOGIN_INTERVAL_SECONDS = 10.0
"""Seconds between two logins after a 403; each costs Vault a lease."""

INVALID_SECRET_ID_MESSAGE = "invalid role or secret ID"  # noqa: S105 - an error text
LOCKOUT_BACKOFF_SECONDS = 960.0
"""Seconds between two logins with a secret id that Vault refuses.

Vault locks a role after five of them, also for the right secret id, and counts anew after 15 minutes without any:
https://developer.hashicorp.com/vault/docs/concepts/user-lockout
"""


@dataclass(frozen=True, slots=True)
class CachedToken:
    """The token in use. Times are monotonic, and infinite for never.

    Attributes:
        grant: the token and its life.
        renew_at: when it is to be renewed.
        expires_at: when it ends.
        stamp: the credential's stamp when it was read.
        use_counter: counts for how many calls it was given out.
        accepted: set once Vault has accepted it, or once it is no use waiting for that.
    """

    grant: TokenGrant
    renew_at: float
    expires_at: float
    stamp: object
    use_counter: Iterator[int] = field(default_factory=lambda: count(1))
    accepted: threading.Event = field(default_factory=threading.Event)

    def consume_use(self) -> bool:
        """Count one call, and tell whether Vault takes the token for it.

        To a call too many, Vault answers with a 500 if others are under way.
        """
        return not self.grant.max_uses or next(self.use_counter) <= self.grant.max_uses


class VaultTokenManager:
    """Logs in when a token is first needed, and renews it when it is used after two thirds of its life.

    It has no thread of its own: one of the threads that use the token does the work, and the
    others go on with the old token as long as that works.
    """

    def __init__(self, login: LoginMethod, vault: VaultConnection, clock: Clock) -> None:
        """Send nothing yet."""
        self._login = login
        self._connection = vault
        self._clock = clock
        self._lock = threading.Lock()
        self._cached: CachedToken | None = None
        self._tokens_to_revoke: deque[Secret] = deque(maxlen=8)  # older ones end by themselves
        self._last_login_error: ServiceError | None = None
        self._lockout: tuple[object, float] | None = None  # a refused stamp, and until when
        self._reread_not_before = self._relogin_not_before = -math.inf

    def get_token(self) -> CachedToken:
        """Return a token that should be valid.

        Raises:
            Unauthorised: there is none.
            Transient: there is none now.
        """
        held, failure = self._cached, self._last_login_error
        now = self._clock.monotonic()
        if held is None or now >= held.expires_at or not held.consume_use():
            with self._lock:
                if (
                    self._cached is not None
                    and self._cached is not held
                    and self._cached.consume_use()
                ):
                    return self._cached
                if self._last_login_error is not None and self._last_login_error is not failure:
                    raise self._last_login_error  # of a thread before us: do not wait for a time-out each
                return self._log_in()
        changed = now >= self._reread_not_before and self._login.stamp() != held.stamp
        if (changed or now >= held.renew_at) and self._lock.acquire(blocking=False):
            try:
                if self._cached is held:
                    self._refresh(held, now, changed=changed)
            finally:
                self._lock.release()
        return self._cached or held

    def replace_rejected(self, refused: CachedToken) -> CachedToken | None:
        """Return another token than one that Vault refused, or None if there is no other.

        Raises as `current` does.
        """
        with self._lock:
            if self._cached is not refused and (self._cached is None or self._cached.consume_use()):
                return self._cached
            now = self._clock.monotonic()
            if now < self._relogin_not_before and not refused.grant.max_uses:
                return None
            self._relogin_not_before = now + MIN_RELOGIN_INTERVAL_SECONDS
            other = self._log_in()
            return other if other.grant.token.sha256() != refused.grant.token.sha256() else None

    def revoke_own_tokens(self) -> None:
        """Revoke the tokens that came from our own logins, unless Vault does not answer at once."""
        self._connection.shorten_timeout()
        while self._tokens_to_revoke:
            try:
                self._connection.send(
                    "give the token back",
                    lambda via: auth_methods.Token(via).revoke_self(),
                    self._tokens_to_revoke.pop(),
                )
            except TransientError:
                return
            except ServiceError:
                pass  # it has ended, or is a batch token, which nobody can revoke

    def _refresh(self, held: CachedToken, now: float, *, changed: bool) -> None:
        """Use a credential that was written anew, or renew the token; if that fails, keep it."""
        if changed:
            try:
                self._log_in()
            except ServiceError:
                self._reread_not_before = now + REFRESH_RETRY_SECONDS
            else:
                return
        if now >= held.renew_at:
            try:
                grant = self._renew(held.grant)
                if grant is None:
                    self._log_in()
                else:
                    self._cache_token(grant, held.stamp).accepted.set()
            except ServiceError:
                self._cached = replace(held, renew_at=now + REFRESH_RETRY_SECONDS)

    def _renew(self, grant: TokenGrant) -> TokenGrant | None:
        """Return the same token with a longer life, or None if its end is near."""
        if not grant.is_ttl_known:
            return self._look_up_ttl(grant.token)
        if not grant.renewable or grant.ttl is None or grant.max_uses:
            return None
        try:
            renewed = request_token(
                self._connection,
                "renew own token",
                lambda via: auth_methods.Token(via).renew_self(),
                grant.token,
            )
        except UnauthorizedError:
            return None
        return None if (renewed.ttl or math.inf) < grant.ttl * MIN_RENEWED_TTL_FRACTION else renewed

    def _look_up_ttl(self, token: Secret) -> TokenGrant:
        try:
            data = self._connection.send(
                "look up own token", lambda via: auth_methods.Token(via).lookup_self(), token
            ).data
        except UnauthorizedError:
            # A policy without lookup-self, or a dead token: the next call shows it.
            return TokenGrant(token)
        return TokenGrant(token, parse_ttl(data.get("ttl")), data.get("renewable") is True)

    def _log_in(self) -> CachedToken:
        stamp, now = self._login.stamp(), self._clock.monotonic()
        if self._last_login_error is not None and self._lockout is not None:
            refused, until = self._lockout
            if stamp == refused and now < until:
                raise self._last_login_error
        self._lockout = None
        try:
            grant = self._login.log_in(self._connection)
        except ServiceError as error:
            self._last_login_error = error
            if INVALID_SECRET_ID_MESSAGE in error.detail:
                self._lockout = stamp, now + LOCKOUT_BACKOFF_SECONDS
            raise
        if not isinstance(self._login, TokenLogin):
            self._tokens_to_revoke.append(grant.token)
        return self._cache_token(grant, stamp)

    def _cache_token(self, grant: TokenGrant, stamp: object) -> CachedToken:
        now = self._clock.monotonic()
        renew_at = ends_at = math.inf
        if not grant.is_ttl_known:
            renew_at = now + FIRST_LOOKUP_DELAY_SECONDS
        elif grant.ttl is not None:
            share = random.uniform(  # noqa: S311
                RENEW_AT_TTL_FRACTION - RENEW_JITTER_FRACTION, RENEW_AT_TTL_FRACTION
            )
            renew_at = now + max(grant.ttl * share, 1.0)
            ends_at = now + grant.ttl
        self._cached = CachedToken(grant, renew_at, ends_at, stamp)
        self._cached.consume_use()  # for who logged in
        return self._cached
