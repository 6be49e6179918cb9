"""One Vault, as all threads share it: calls with our token, mounts, and what `rotator check` asks."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from hvac.api import SystemBackend, auth_methods
from hvac.utils import format_url

from rotator.adapters.vault.connection import VaultCall, VaultConnection, VaultSettings
from rotator.adapters.vault.consistency import ReadConsistency
from rotator.adapters.vault.errors import (
    CHECK_ADDRESS_HINT,
    SERVICE,
    VaultResponse,
    describe_missing_capability,
    kv1_advice,
)
from rotator.adapters.vault.login import AppRoleLogin, LoginMethod, TokenLogin, parse_ttl
from rotator.adapters.vault.token import CachedToken, VaultTokenManager
from rotator.errors import RejectedError, ServiceError, TransientError, UnauthorizedError
from rotator.network.sanitize import sanitize_message
from rotator.ports import Clock
from rotator.wait_budget import WaitBudget

ASSUMED_MOUNT_TTL_SECONDS = 300.0
"""Seconds for which the first part of a path counts as its mount because Vault would not say."""

_CHECK_ROLE_HINT = (
    "the token comes from rotator's own login: check that the role in vault.auth grants the policy "
    "that `rotator vault-policy` prints, and that its `token_bound_cidrs` include this machine"
)


@dataclass(frozen=True, slots=True)
class MountedPath:
    """A secret's path, cut where its mount ends. The mount may have slashes inside."""

    mount: str
    rest: str

    @property
    def data(self) -> str:
        """The API path of its values, as a policy names it."""
        return f"{self.mount}/data/{self.rest}"

    @property
    def metadata(self) -> str:
        """The API path of its metadata, as a policy names it."""
        return f"{self.mount}/metadata/{self.rest}"


@dataclass(frozen=True, slots=True)
class VaultHealth:
    """What a server says of itself without being asked for a token.

    Attributes:
        skipped_node: whether the same address first led to a sealed or uninitialised node.
    """

    sealed: bool
    standby: bool
    version: str
    skipped_node: bool = False


@dataclass(frozen=True, slots=True)
class VaultTokenInfo:
    """What Vault says of our own token.

    Attributes:
        policies: their names.
        ttl: how long it lives, None for ever.
        uses: how many more calls Vault takes with it, None for any number.
        role: the AppRole that it is of, or None.
        secret_id_ends: when the secret id ends that it was made with, None for never or unknown.
        has_parent: whether it ends with the token that made it.
    """

    policies: frozenset[str]
    ttl: timedelta | None
    uses: int | None = None
    role: str | None = None
    secret_id_ends: datetime | None = None
    has_parent: bool = False


class VaultClient:
    """The connections, the token and the known mounts of one Vault. Threads may share it."""

    def __init__(
        self,
        settings: VaultSettings,
        login: LoginMethod,
        clock: Clock,
        *,
        threads: int = 16,
        patience: WaitBudget | None = None,
    ) -> None:
        """Prepare; nothing is sent before the first call.

        Args:
            settings: where Vault is.
            login: how to get a token.
            clock: for the life of the token.
            threads: how many connections are kept open.
            patience: how long calls may wait in all for answers that do not come.

        Raises:
            ConfigurationError: an unusable address, certificate or key.
        """
        patience = patience or WaitBudget()
        self._connection = VaultConnection(settings, threads, clock, patience)
        self.consistency = ReadConsistency(clock, patience, self._connection.reconnect)
        self._token_manager = VaultTokenManager(login, self._connection, clock)
        self._login = login
        self._clock = clock
        self._namespace = f"{(settings.namespace or '').strip('/')}/"
        self._mounts: dict[str, float] = {}  # and until when each is believed to be one

    def close(self) -> None:
        self._token_manager.revoke_own_tokens()
        self._connection.close()

    def stay_logged_in(self) -> None:
        """Renew the token if that is due, so that one that no call uses does not end.

        Raises:
            Unauthorised: there is none.
            Transient: there is none now.
        """
        self._token_manager.get_token()

    def attempts(self) -> Iterator[int]:
        """Count the attempts of a write that unavailable nodes reject."""
        return self._connection.attempts()

    def call(
        self,
        operation: str,
        call: VaultCall,
        *,
        needs: str,
        changes: bool = False,
        absent: bool = False,
    ) -> VaultResponse:
        """Send one call with our token, and return Vault's answer.

        A 403 is a definite no, so after one the call is repeated once if there is another
        token. Otherwise only reads are repeated, as `Connection.send` describes.

        Args:
            operation: what is asked, in a few words, for messages.
            needs: the right that it takes, such as ``read on secret/data/x``.
            changes: as for `Connection.send`.
            absent: as for `Connection.send`.

        Raises:
            Unauthorised: Vault refuses our token or our login.
            Refused: a definite no; also if the token is valid and its policies do not allow this.
            Transient, OutcomeUnknown: as `Connection.send`.
        """

        def send(held: CachedToken) -> VaultResponse | None:
            try:
                answer = self._connection.send(
                    operation, call, held.grant.token, changes=changes, absent=absent
                )
            except UnauthorizedError:
                return None  # an invalid token and a missing capability look the same
            held.accepted.set()
            return answer

        held = self._token_manager.get_token()
        for last in (False, True):
            is_new = not held.accepted.is_set() and not isinstance(self._login, TokenLogin)
            answer = send(held)
            if answer is None and is_new and self._await_replication(operation, held):
                answer = send(held)
            if answer is not None:
                return answer
            another = None if last else self._token_manager.replace_rejected(held)
            if another is None:
                break
            held = another
        raise self._diagnose_permission_denied(operation, held, needs)

    def _await_replication(self, operation: str, held: CachedToken) -> bool:
        """Wait until the node knows a token from our own login, and return whether it does.

        A lagging standby rejects a token that the active node has just issued.
        """
        if held.grant.max_uses:
            return False  # each lookup would spend one of them
        retries = self.consistency.retries()
        try:
            while not (valid := self._is_token_valid(operation, held)) and next(retries, False):
                pass
        except ServiceError:
            return False
        held.accepted.set()
        return valid

    def _is_token_valid(self, operation: str, held: CachedToken) -> bool:
        try:
            self._connection.send(
                operation, lambda via: auth_methods.Token(via).lookup_self(), held.grant.token
            )
        except UnauthorizedError:
            return False
        return True

    def _diagnose_permission_denied(
        self, operation: str, held: CachedToken, needs: str
    ) -> UnauthorizedError | RejectedError | TransientError:
        """Ask what a 403 means: the token is dead, or it lacks a right."""
        try:
            valid = self._is_token_valid(operation, held)
        except ServiceError:
            detail = "permission denied, and Vault cannot say now whether the token is valid"
            return TransientError(SERVICE, operation, detail, status=403)
        if valid:
            return RejectedError(SERVICE, operation, describe_missing_capability(needs), status=403)
        advice = self._login.advice if isinstance(self._login, TokenLogin) else _CHECK_ROLE_HINT
        detail = f"Vault refuses the token (expired, revoked, or without lookup-self)\n{advice}"
        return UnauthorizedError(SERVICE, operation, detail, status=403)

    def locate(self, path: str) -> MountedPath:
        """Return where a path's mount ends; Vault is asked once for each mount.

        If Vault does not say (an old server, a policy), the first part is taken for the mount.

        Raises:
            Refused: the path is not usable, or its mount is not a KV engine of version 2.
            Transient, Unauthorised: as for every call.
        """
        known = self.known(path)
        if known is not None:
            return known
        found = self._fetch_mount(path)
        mount = found or path.partition("/")[0]
        self.learn(
            mount, math.inf if found else self._clock.monotonic() + ASSUMED_MOUNT_TTL_SECONDS
        )
        return MountedPath(mount, path[len(mount) + 1 :])

    def known(self, path: str) -> MountedPath | None:
        """Return where a path's mount ends if that is known, without asking Vault.

        Raises:
            Refused: the path is not usable.
        """
        validate_secret_path(path)
        now = self._clock.monotonic()
        found = [m for m, until in self._mounts.items() if path.startswith(m + "/") and now < until]
        if not found:
            return None
        mount = max(found, key=len)
        return MountedPath(mount, path[len(mount) + 1 :])

    def learn(self, mount: str, until: float = math.inf) -> None:
        """Remember a mount of a KV engine of version 2."""
        self._mounts = {**self._mounts, mount: until}  # other threads may be reading the old one

    def _fetch_mount(self, path: str) -> str | None:
        operation = "find mount"
        url = format_url("/v1/sys/internal/ui/mounts/{path}", path=path)
        try:
            answer = self.call(operation, lambda via: via.get(url), needs=f"any right on {path}")
        except RejectedError as refused:
            if refused.status not in {403, 404}:
                raise
            return None
        name, kind, options = (answer.data.get(key) for key in ("path", "type", "options"))
        if not isinstance(name, str):
            return None
        mount = name.strip("/")
        if not path.startswith(mount + "/"):  # in a namespace below ours, it has all their names
            mount = mount.removeprefix(self._namespace)
        if not path.startswith(mount + "/"):
            raise TransientError(
                SERVICE, operation, "the answer does not name a mount of this path"
            )
        if kind not in {"kv", "generic"}:
            raise RejectedError(SERVICE, operation, f"mount {mount} is not a KV engine")
        if not isinstance(options, dict) or options.get("version") != "2":
            detail = (
                f"mount {mount} is KV version 1, and rotator needs version 2\n{kv1_advice(mount)}"
            )
            raise RejectedError(SERVICE, operation, detail)
        return mount

    def check(self) -> VaultHealth:
        """Ask for the server's health; needs no token.

        Raises:
            Transient: no answer, or one that is not Vault's; also if it is not initialised.
            Refused: redirected.
        """
        operation = "check health"
        skipped = False
        for _ in self._connection.attempts():
            said = self._fetch_health(operation)
            if said.get("sealed") is not True and said.get("initialized") is not False:
                break
            self._connection.reconnect()
            skipped = True
        if said.get("initialized") is not True:
            # `vault operator init` on a new node of an existing cluster would create a second cluster.
            detail = (
                "it is not initialised\nif this node belongs to an existing cluster, join it with "
                "`vault operator raft join`; run `vault operator init` only for a new, empty Vault"
            )
            if "initialized" not in said:
                detail = f"the answer is not Vault's\n{CHECK_ADDRESS_HINT}"
            raise TransientError(SERVICE, operation, detail)
        return VaultHealth(
            sealed=said.get("sealed") is True,
            standby=said.get("standby") is True,
            version=sanitize_message(str(said.get("version"))),
            skipped_node=skipped and said.get("sealed") is not True,
        )

    def _fetch_health(self, operation: str) -> Mapping[str, Any]:
        return self._connection.send(
            operation,
            lambda via: SystemBackend(via).read_health_status(
                method="GET",
                standby_code=200,
                performance_standby_code=200,
                dr_secondary_code=200,
                sealed_code=200,
                uninit_code=200,
            ),
            root_namespace=True,
        ).document

    def token(self) -> VaultTokenInfo:
        """Ask what Vault knows of our own token.

        Raises:
            Unauthorised: it is refused.
            Transient: as for every read.
        """
        data = self.call(
            "look up own token",
            lambda via: auth_methods.Token(via).lookup_self(),
            needs="read on auth/token/lookup-self",
        ).data
        ttl = parse_ttl(data.get("ttl"))
        uses, meta = data.get("num_uses"), data.get("meta")
        role = meta.get("role_name") if isinstance(meta, dict) else None
        role = role if isinstance(role, str) else None
        names = [
            *_as_string_list(data.get("policies")),
            *_as_string_list(data.get("identity_policies")),
        ]
        return VaultTokenInfo(
            policies=frozenset(names),
            ttl=timedelta(seconds=ttl) if ttl is not None else None,
            uses=uses if isinstance(uses, int) and uses > 0 else None,
            role=role,
            secret_id_ends=self._fetch_secret_id_expiry(role) if role is not None else None,
            has_parent=data.get("orphan") is False,
        )

    def _fetch_secret_id_expiry(self, role: str) -> datetime | None:
        """Ask for it, if the policy allows that."""
        login = self._login
        if not isinstance(login, AppRoleLogin) or login.unwrapper is not None:
            return None
        try:
            data = self.call(
                "look up own secret id",
                lambda via: auth_methods.AppRole(via).read_secret_id(
                    role, login.secret_id().reveal(), mount_point=login.mount
                ),
                needs=f"update on auth/{login.mount}/role/{role}/secret-id/lookup",
            ).data
            ends = datetime.fromisoformat(str(data.get("expiration_time")))
        except (ServiceError, ValueError):
            return None
        return ends if ends.year > 1 else None  # Vault writes never as the year 1

    def capabilities(self, paths: Iterable[str]) -> dict[str, frozenset[str]] | None:
        """Ask which rights our token has.

        Args:
            paths: API paths as a policy names them (`MountedPath.data`, `MountedPath.metadata`).

        Returns:
            The capabilities of each path (``read``, ``update``, …; ``root`` means all, ``deny``
            none); or None if the token may not even ask.

        Raises:
            Transient, Unauthorised: as for every read.
        """
        wanted = list(paths)
        try:
            data = self.call(
                "look up own rights",
                lambda via: SystemBackend(via).get_capabilities(wanted),
                needs="update on sys/capabilities-self",
            ).data
        except RejectedError as refused:
            if refused.status == 403:
                return None
            raise
        return {path: frozenset(_as_string_list(data.get(path))) for path in wanted}


def _as_string_list(value: object) -> list[str]:
    return (
        [each for each in value if each and isinstance(each, str)]
        if isinstance(value, list)
        else []
    )


def validate_secret_path(path: str) -> None:
    """Refuse a path that could mean another place.

    ``..`` matters most: it is not escaped on the way, so ``secret/a/../../sys/seal`` would reach
    another endpoint.

    Raises:
        Refused: the path is not ``mount/path``, or a part is empty, ``.`` or ``..``, begins or
            ends with a space, or holds a character that cannot be printed.
    """
    parts = path.split("/")
    why = ""
    if len(parts) < 2:
        why = "it must be MOUNT/PATH"
    elif not all(parts):
        why = "a part of it is empty (a slash too many)"
    elif not {".", ".."}.isdisjoint(parts):
        why = "a part of it is '.' or '..'"
    elif not path.isprintable():
        why = "it holds a character that cannot be printed"
    elif any(part != part.strip() for part in parts):
        why = "a part of it begins or ends with a space"
    if why:
        # The path is not repeated: what is wrong with it may be what a terminal should not get.
        raise RejectedError(SERVICE, "find secret", f"the path is not usable: {why}")
