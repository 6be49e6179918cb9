"""Keeps the Vault token that all threads share valid, by renewing it or logging in again."""

import math
import random
import threading
from collections import deque
from collections.abc import Iterator, Mapping
from copy import replace
from http import HTTPStatus
from itertools import count
from typing import Any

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
from rotator.structs import Frozen, field

RENEW_AT_TTL_FRACTION = 2 / 3
"""The fraction of its TTL after which a token is renewed, at the latest."""
RENEW_JITTER_FRACTION = 1 / 15
"""The fraction by which renewal may be earlier, so that replicas do not renew simultaneously."""
MIN_RENEWED_TTL_FRACTION = 0.9
"""A renewal that grants less than this fraction of the last TTL is close to the maximum TTL."""
PERSONAL_RENEWAL_WAIT_FRACTION = RENEW_AT_TTL_FRACTION - RENEW_JITTER_FRACTION
"""The fraction of its remaining TTL for which a person's token is not renewed after an attempt."""

FIRST_LOOKUP_DELAY_SECONDS = 60.0
"""The delay before looking up the TTL of a token that rotator was given and did not log in for."""
REFRESH_RETRY_SECONDS = 10.0
"""The interval between attempts to renew or to use a new credential, while the old token works."""
MIN_RELOGIN_INTERVAL_SECONDS = 10.0
"""The minimum interval between logins after a 403, because each login creates a lease in Vault."""

INVALID_SECRET_ID_MESSAGE = "invalid role or secret ID"  # noqa: S105 - an error text
LOCKOUT_BACKOFF_SECONDS = 960.0
"""The interval between logins with a secret ID that Vault has rejected.

After five failed logins Vault locks the role, even for the correct secret ID. It resets the count
after 15 minutes without a failure: https://developer.hashicorp.com/vault/docs/concepts/user-lockout
"""


def has_user_login(token: Mapping[str, Any]) -> bool:
    """Return whether a token's lookup shows a login with a user name, as with LDAP or Okta."""
    return "/login/" in str(token.get("path"))


def is_personal_token(token: Mapping[str, Any]) -> bool:
    """Return whether a lookup shows a person's token. A periodic token is meant for a service."""
    return has_user_login(token) and not token.get("period")


class CachedToken(Frozen):
    """The token in use. Times are monotonic, and infinity means never.

    Attributes:
        grant: the token and its TTL.
        renew_at: when to renew the token.
        expires_at: when the token expires.
        stamp: the value of `LoginMethod.stamp` at login, to detect a replaced credential.
        use_counter: counts the requests for which the token was handed out.
        accepted: set once Vault has accepted the token, or waiting for its replication has ended.
    """

    grant: TokenGrant
    renew_at: float
    expires_at: float
    stamp: object
    use_counter: Iterator[int] = field(default_factory=lambda: count(1))
    accepted: threading.Event = field(default_factory=threading.Event)

    def consume_use(self) -> bool:
        """Count one use, and return whether the token's use limit allows it.

        Uses are counted locally because Vault responds to an excess use with a 500, not a 403,
        while other requests are in flight. `next` on the counter is atomic, so no lock is needed.
        """
        return not self.grant.max_uses or next(self.use_counter) <= self.grant.max_uses


class VaultTokenManager:
    """Logs in when a token is first needed, and renews it on use after two thirds of its TTL.

    There is no background thread. One of the calling threads renews the token, while the others
    continue with the current token as long as it is valid.
    """

    def __init__(self, login: LoginMethod, connection: VaultConnection, clock: Clock) -> None:
        """Store the login method. The login is deferred until a token is needed."""
        self._login = login
        self._connection = connection
        self._clock = clock
        self._lock = threading.Lock()
        self._cached: CachedToken | None = None
        self._tokens_to_revoke: deque[Secret] = deque(maxlen=8)  # older ones just expire
        self._last_login_error: ServiceError | None = None
        self._lockout: tuple[object, float] | None = None  # rejected stamp, end of backoff
        self._reread_not_before = self._relogin_not_before = -math.inf
        self._attempt_lock = threading.Lock()
        self._last_attempt = "", -math.inf, 0.0  # a person's token's hash, the time, and its TTL

    @property
    def login_rejection(self) -> UnauthorizedError | None:
        """The error with which the last login was rejected, or None."""
        error = self._last_login_error
        return error if isinstance(error, UnauthorizedError) else None

    def get_token(self) -> CachedToken:
        """Return a token for one request, after logging in or renewing if necessary.

        Raises:
            UnauthorizedError: the login was rejected.
            TransientError: a login is needed, and Vault is unavailable.
        """
        cached_token, earlier_error = self._cached, self._last_login_error
        now = self._clock.monotonic()
        if cached_token is None or now >= cached_token.expires_at or not cached_token.consume_use():
            with self._lock:
                # Another thread may have logged in while this one waited for the lock.
                if (
                    self._cached is not None
                    and self._cached is not cached_token
                    and self._cached.consume_use()
                ):
                    return self._cached
                # If its login failed, share the error, so that not every waiting thread times out.
                login_error = self._last_login_error
                if login_error is not None and login_error is not earlier_error:
                    raise login_error
                return self._log_in()
        changed = now >= self._reread_not_before and self._login.stamp() != cached_token.stamp
        # The token is still valid, so do not wait if another thread is already refreshing it.
        if (changed or now >= cached_token.renew_at) and self._lock.acquire(blocking=False):
            try:
                if self._cached is cached_token:  # otherwise another thread has just refreshed it
                    self._refresh(cached_token, now, changed=changed)
            finally:
                self._lock.release()
        return self._cached or cached_token

    def replace_rejected(self, rejected: CachedToken) -> CachedToken | None:
        """Return a replacement for a token that got a 403, or None if no other token is available.

        Logins are limited to one per `MIN_RELOGIN_INTERVAL_SECONDS`, because a missing capability
        also causes a 403. Raises the same errors as `get_token`.
        """
        with self._lock:
            # Another thread may have replaced the token already.
            if self._cached is not rejected and (
                self._cached is None or self._cached.consume_use()
            ):
                return self._cached
            now = self._clock.monotonic()
            if now < self._relogin_not_before and not rejected.grant.max_uses:
                return None
            self._relogin_not_before = now + MIN_RELOGIN_INTERVAL_SECONDS
            replacement = self._log_in()
            if replacement.grant.token.sha256() != rejected.grant.token.sha256():
                return replacement
            return None

    def claim_personal_renewal(self, ttl: float) -> bool:
        """Return whether a person's token may be renewed now. If so, count that as an attempt.

        With LDAP or Okta, even a failed attempt repeats the login, and so can lock the account.

        Args:
            ttl: the token's remaining seconds, from a lookup that has just succeeded. An outage of
                Vault therefore counts as no attempt.
        """
        token_hash = self._cached.grant.token.sha256() if self._cached else ""
        with self._attempt_lock:
            now = self._clock.monotonic()
            attempted_hash, attempted_at, attempted_ttl = self._last_attempt
            elapsed = now - attempted_at
            # A renewal can also shorten a token, which must not expire during the wait.
            wait = min(attempted_ttl, elapsed + ttl) * PERSONAL_RENEWAL_WAIT_FRACTION
            if token_hash == attempted_hash and elapsed < wait:
                return False
            self._last_attempt = token_hash, now, ttl
            return True

    def revoke_own_tokens(self) -> None:
        """Revoke the tokens from rotator's own logins, unless Vault is slow or unavailable.

        This is for shutdown only, because it limits all later requests to one second.
        """
        self._connection.shorten_timeout()
        while self._tokens_to_revoke:
            try:
                self._connection.send(
                    "revoke own token",
                    lambda adapter: auth_methods.Token(adapter).revoke_self(),
                    self._tokens_to_revoke.pop(),
                    accepts=(HTTPStatus.NO_CONTENT,),
                )
            except TransientError:
                return
            except ServiceError:
                pass  # it has expired, or is a batch token, which cannot be revoked

    def _refresh(self, cached_token: CachedToken, now: float, *, changed: bool) -> None:
        """Log in again if the credential `changed`, or else renew the token if that is due.

        On failure, the current token is kept and a retry is scheduled. The caller holds the lock.
        """
        if changed:
            try:
                self._log_in()
            except ServiceError:
                self._reread_not_before = now + REFRESH_RETRY_SECONDS
            else:
                return
        if now >= cached_token.renew_at:
            try:
                grant = self._renew(cached_token.grant)
                if grant is None:
                    self._log_in()
                else:
                    self._cache_token(grant, cached_token.stamp).accepted.set()
            except ServiceError:
                self._cached = replace(cached_token, renew_at=now + REFRESH_RETRY_SECONDS)

    def _renew(self, grant: TokenGrant) -> TokenGrant | None:
        """Renew a token, or look up its TTL if unknown. Return None if a login is needed."""
        if not grant.is_ttl_known:
            try:
                return self._look_up_ttl(grant.token)
            except UnauthorizedError:
                # The policy lacks lookup-self, or the token is invalid. The next request shows which.
                return TokenGrant(grant.token)
        if not grant.renewable or grant.ttl is None or grant.max_uses:
            return None
        if grant.is_personal:
            current = self._look_up_ttl(grant.token)
            if not self.claim_personal_renewal(current.ttl or 0.0):
                return current
        try:
            renewed = request_token(
                self._connection,
                "renew own token",
                lambda adapter: auth_methods.Token(adapter).renew_self(),
                grant.token,
            )
        except UnauthorizedError:
            return None
        renewed = replace(renewed, is_personal=grant.is_personal)
        return None if (renewed.ttl or math.inf) < grant.ttl * MIN_RENEWED_TTL_FRACTION else renewed

    def _look_up_ttl(self, token: Secret) -> TokenGrant:
        """Return the token with the TTL that Vault reports. Raises the errors of the request."""
        data = self._connection.send(
            "look up own token",
            lambda adapter: auth_methods.Token(adapter).lookup_self(),
            token,
        ).data
        ttl = parse_ttl(data.get("ttl"))
        is_renewable = data.get("renewable") is True
        return TokenGrant(token, ttl, is_renewable, is_personal=is_personal_token(data))

    def _log_in(self) -> CachedToken:
        """Log in, and cache and return the new token. The caller holds the lock.

        A secret ID that Vault rejected is not sent again for `LOCKOUT_BACKOFF_SECONDS`, unless its
        file changes. Until then, the last error is raised again.
        """
        # Take the stamp before reading the credential, so that a change in between is not missed.
        stamp, now = self._login.stamp(), self._clock.monotonic()
        if self._last_login_error is not None and self._lockout is not None:
            rejected_stamp, until = self._lockout
            if stamp == rejected_stamp and now < until:
                raise self._last_login_error
        self._lockout = None
        try:
            grant = self._login.log_in(self._connection)
        except ServiceError as error:
            self._last_login_error = error
            if INVALID_SECRET_ID_MESSAGE in error.detail:
                self._lockout = stamp, now + LOCKOUT_BACKOFF_SECONDS
            raise
        self._last_login_error = None
        if not isinstance(self._login, TokenLogin):
            self._tokens_to_revoke.append(grant.token)
        return self._cache_token(grant, stamp)

    def _cache_token(self, grant: TokenGrant, stamp: object) -> CachedToken:
        """Cache `grant` as the current token with a jittered renewal time, and return the entry.

        One use of the token is counted, for the calling thread's request.
        """
        now = self._clock.monotonic()
        renew_at = expires_at = math.inf
        if not grant.is_ttl_known:
            renew_at = now + FIRST_LOOKUP_DELAY_SECONDS
        elif grant.ttl is not None:
            fraction = random.uniform(  # noqa: S311
                RENEW_AT_TTL_FRACTION - RENEW_JITTER_FRACTION, RENEW_AT_TTL_FRACTION
            )
            renew_at = now + max(grant.ttl * fraction, 1.0)
            expires_at = now + grant.ttl
        self._cached = CachedToken(grant, renew_at, expires_at, stamp)
        self._cached.consume_use()  # the calling thread's request
        return self._cached
