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

from rotator.adapters.vault.connection import Connection
from rotator.adapters.vault.login import Grant, Login, TokenLogin, granted, lifetime
from rotator.errors import ServiceError, Transient, Unauthorised
from rotator.ports import Clock
from rotator.secret import Secret

RENEW_AT = 2 / 3
"""The share of its life after which a token is renewed, at the latest."""
JITTER = 1 / 15
"""The share by which it may be renewed earlier, so that replicas do not come at once."""
NEARLY_ALL = 0.9
"""A renewal that gives less than this share of the last one shows that the token's end is near."""

FIRST_LOOK = 60.0
"""Seconds after which Vault is asked how long a token lives that somebody else obtained."""
RETRY = 10.0
"""Seconds between two tries to renew a token or to use a new credential, while the old one works."""
PACE = 10.0
"""Seconds between two logins after a 403; each costs Vault a lease."""

LOCKED_OUT_BY = "invalid role or secret ID"
LOCKOUT_PACE = 960.0
"""Seconds between two logins with a secret id that Vault refuses.

Vault locks a role after five of them, also for the right secret id, and counts anew after 15 minutes without any:
https://developer.hashicorp.com/vault/docs/concepts/user-lockout
"""


@dataclass(frozen=True, slots=True)
class Held:
    """The token in use. Times are monotonic, and infinite for never.

    Attributes:
        grant: the token and its life.
        renew_at: when it is to be renewed.
        ends_at: when it ends.
        stamp: the credential's stamp when it was read.
        calls: counts for how many calls it was given out.
        accepted: set once Vault has accepted it, or once it is no use waiting for that.
    """

    grant: Grant
    renew_at: float
    ends_at: float
    stamp: object
    calls: Iterator[int] = field(default_factory=lambda: count(1))
    accepted: threading.Event = field(default_factory=threading.Event)

    def lasts(self) -> bool:
        """Count one call, and tell whether Vault takes the token for it.

        To a call too many, Vault answers with a 500 if others are under way.
        """
        return not self.grant.uses or next(self.calls) <= self.grant.uses


class VaultToken:
    """Logs in when a token is first needed, and renews it when it is used after two thirds of its life.

    It has no thread of its own: one of the threads that use the token does the work, and the
    others go on with the old token as long as that works.
    """

    def __init__(self, login: Login, vault: Connection, clock: Clock) -> None:
        """Send nothing yet."""
        self._login = login
        self._vault = vault
        self._clock = clock
        self._lock = threading.Lock()
        self._held: Held | None = None
        self._own: deque[Secret] = deque(maxlen=8)  # older ones end by themselves
        self._failure: ServiceError | None = None
        self._lockout: tuple[object, float] | None = None  # a refused stamp, and until when
        self._reread_at = self._replace_at = -math.inf

    def current(self) -> Held:
        """Return a token that should be valid.

        Raises:
            Unauthorised: there is none.
            Transient: there is none now.
        """
        held, failure = self._held, self._failure
        now = self._clock.monotonic()
        if held is None or now >= held.ends_at or not held.lasts():
            with self._lock:
                if self._held is not None and self._held is not held and self._held.lasts():
                    return self._held
                if self._failure is not None and self._failure is not failure:
                    raise self._failure  # of a thread before us: do not wait for a time-out each
                return self._log_in()
        changed = now >= self._reread_at and self._login.stamp() != held.stamp
        if (changed or now >= held.renew_at) and self._lock.acquire(blocking=False):
            try:
                if self._held is held:
                    self._refresh(held, now, changed=changed)
            finally:
                self._lock.release()
        return self._held or held

    def replace(self, refused: Held) -> Held | None:
        """Return another token than one that Vault refused, or None if there is no other.

        Raises as `current` does.
        """
        with self._lock:
            if self._held is not refused and (self._held is None or self._held.lasts()):
                return self._held
            now = self._clock.monotonic()
            if now < self._replace_at and not refused.grant.uses:
                return None
            self._replace_at = now + PACE
            other = self._log_in()
            return other if other.grant.token.sha256() != refused.grant.token.sha256() else None

    def give_back(self) -> None:
        """Revoke the tokens that came from our own logins, unless Vault does not answer at once."""
        self._vault.hurry()
        while self._own:
            try:
                self._vault.send(
                    "give the token back",
                    lambda via: auth_methods.Token(via).revoke_self(),
                    self._own.pop(),
                )
            except Transient:
                return
            except ServiceError:
                pass  # it has ended, or is a batch token, which nobody can revoke

    def _refresh(self, held: Held, now: float, *, changed: bool) -> None:
        """Use a credential that was written anew, or renew the token; if that fails, keep it."""
        if changed:
            try:
                self._log_in()
            except ServiceError:
                self._reread_at = now + RETRY
            else:
                return
        if now >= held.renew_at:
            try:
                grant = self._renewed(held.grant)
                if grant is None:
                    self._log_in()
                else:
                    self._keep(grant, held.stamp).accepted.set()
            except ServiceError:
                self._held = replace(held, renew_at=now + RETRY)

    def _renewed(self, grant: Grant) -> Grant | None:
        """Return the same token with a longer life, or None if its end is near."""
        if not grant.known:
            return self._looked_up(grant.token)
        if not grant.renewable or grant.ttl is None or grant.uses:
            return None
        try:
            renewed = granted(
                self._vault,
                "renew own token",
                lambda via: auth_methods.Token(via).renew_self(),
                grant.token,
            )
        except Unauthorised:
            return None
        return None if (renewed.ttl or math.inf) < grant.ttl * NEARLY_ALL else renewed

    def _looked_up(self, token: Secret) -> Grant:
        try:
            data = self._vault.send(
                "look up own token", lambda via: auth_methods.Token(via).lookup_self(), token
            ).data
        except Unauthorised:
            # A policy without lookup-self, or a dead token: the next call shows it.
            return Grant(token)
        return Grant(token, lifetime(data.get("ttl")), data.get("renewable") is True)

    def _log_in(self) -> Held:
        stamp, now = self._login.stamp(), self._clock.monotonic()
        if self._failure is not None and self._lockout is not None:
            refused, until = self._lockout
            if stamp == refused and now < until:
                raise self._failure
        self._lockout = None
        try:
            grant = self._login.log_in(self._vault)
        except ServiceError as error:
            self._failure = error
            if LOCKED_OUT_BY in error.detail:
                self._lockout = stamp, now + LOCKOUT_PACE
            raise
        if not isinstance(self._login, TokenLogin):
            self._own.append(grant.token)
        return self._keep(grant, stamp)

    def _keep(self, grant: Grant, stamp: object) -> Held:
        now = self._clock.monotonic()
        renew_at = ends_at = math.inf
        if not grant.known:
            renew_at = now + FIRST_LOOK
        elif grant.ttl is not None:
            share = random.uniform(RENEW_AT - JITTER, RENEW_AT)  # noqa: S311
            renew_at = now + max(grant.ttl * share, 1.0)
            ends_at = now + grant.ttl
        self._held = Held(grant, renew_at, ends_at, stamp)
        self._held.lasts()  # for who logged in
        return self._held
