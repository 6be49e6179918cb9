"""A simulated Vault with one KV v2 engine at `secret/`, tokens, policies and AppRoles.

The behavior follows https://developer.hashicorp.com/vault/api-docs/secret/kv/kv-v2, and the tests
compare the responses with those of a real server.
"""

import json
import math
import random
import re
import secrets
import threading
import uuid
from collections.abc import Callable, Mapping
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from typing import Any

from msgspec import Struct
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

VERSION = "1.21.0"
"""The Vault version that is imitated."""
MAX_VERSIONS = 10
MAX_VALUE_BYTES = 1024 * 1024
"""The maximum size of a string in a request, and of an entry in Vault's Raft storage."""
ENTRY_OVERHEAD_BYTES = 256
"""The bytes of a storage entry that are not the secret's data."""
MAX_JSON_ENTRIES = 10_000
"""The maximum number of entries in a JSON object or array in a request."""
MAX_REQUEST_BYTES = 32 * 1024 * 1024
CAS_MISMATCH = "check-and-set parameter did not match the current version"

_MOUNT = {
    "path": "secret/",
    "type": "kv",
    "options": {"version": "2"},
    "deprecation_status": "supported",
}
_DEFAULT_POLICY = {
    "auth/token/lookup-self": {"read"},
    "auth/token/renew-self": {"update"},
    "auth/token/revoke-self": {"update"},
    "sys/capabilities-self": {"update"},
}


class VaultError(Exception):
    """An error response from Vault: an HTTP status and the `errors` of the body."""

    def __init__(self, status: int, *errors: str) -> None:
        super().__init__(status, *errors)
        self.status = status
        self.errors = errors

    def body(self) -> dict[str, Any]:
        """Return the JSON body of the error response."""
        return {"errors": list(self.errors)}


class DeletedError(VaultError):
    """The response for a deleted or destroyed version: a 404 with the version's metadata."""

    def __init__(self, metadata: dict[str, Any]) -> None:
        super().__init__(404)
        self.metadata = metadata

    def body(self) -> dict[str, Any]:
        """Return the response body for a deleted version: its metadata, and null data."""
        return _envelope({"data": None, "metadata": self.metadata})


class Version(Struct):
    """One version of a KV v2 secret. `data` is None after the version is destroyed."""

    data: dict[str, Any] | None
    created_time: str
    deletion_time: str = ""
    destroyed: bool = False
    __repr__ = object.__repr__  # hides `data`

    def deleted(self, now: datetime) -> bool:
        """Return whether the deletion time has passed. A scheduled deletion is in the future."""
        return bool(self.deletion_time) and datetime.fromisoformat(self.deletion_time) <= now

    def metadata(self) -> dict[str, Any]:
        """Return the version's creation time, deletion time and ``destroyed`` flag as JSON."""
        return {
            "created_time": self.created_time,
            "deletion_time": self.deletion_time,
            "destroyed": self.destroyed,
        }


class _Token(Struct):
    id: str
    policies: tuple[str, ...]
    ttl: timedelta | None
    """None if the token never expires."""
    expires_at: datetime | None
    replicated_at: datetime | None = None
    __repr__ = object.__repr__  # hides `id`

    def seconds_left(self, now: datetime) -> int:
        """Return the seconds until the token expires, or 0 if it never does."""
        return 0 if self.expires_at is None else round((self.expires_at - now).total_seconds())


class SimulatedVault:
    """The thread-safe state behind the simulated API.

    The methods that implement API calls raise `VaultError`.

    Args:
        now: returns the current time.
        rng: generates the tokens. Without it, tokens are cryptographically random.
    """

    def __init__(self, *, now: Callable[[], datetime], rng: random.Random | None = None) -> None:
        self.now = now
        """Vault's clock. Replace it to simulate clock skew."""
        self.sealed = False
        self.node_fault: int | None = None
        """The health status 474 (a standby without an active node) or 530 (a removed node)."""
        self.login_lag = timedelta()
        """How long a login's token gets status 412, as from a lagging performance standby."""
        self.lock = threading.RLock()
        self.secrets: dict[str, dict[int, Version]] = {}
        """The versions of each secret, by its path in the engine. The highest is current."""
        self.delete_version_after: dict[str, timedelta] = {}
        """The lifetime of new versions, by secret path. The path "" is the engine-wide setting."""
        self._random_bytes: Callable[[int], bytes] = (
            secrets.token_bytes if rng is None else rng.randbytes
        )
        self._timestamp_count = 0
        self._tokens: dict[str, _Token] = {}
        self._policies: dict[str, Mapping[str, set[str]]] = {"default": _DEFAULT_POLICY}
        self._roles: dict[tuple[str, str], tuple[str, ...]] = {}
        self._remaining_uses: dict[str, float] = {}

    # --- secrets

    def read(self, path: str, version: int = 0) -> dict[str, Any]:
        """Return the data and metadata of a secret's version. Version 0 means the current one."""
        with self.lock:
            versions = self.secrets.get(path, {})
            number = version or max(versions, default=0)
            if number not in versions:
                raise VaultError(404)
            stored = versions[number]
            metadata = {**stored.metadata(), "version": number}
            if stored.destroyed or stored.deleted(self.now()):
                raise DeletedError(metadata)
            return {"data": deepcopy(stored.data), "metadata": metadata}

    def write(self, path: str, data: Mapping[str, Any], cas: int | None = None) -> dict[str, Any]:
        """Add a version and return its metadata. `cas`, if given, must be the current version.

        A `cas` of 0 only creates the secret. Versions beyond the last `MAX_VERSIONS` are dropped.
        """
        with self.lock:
            versions = self.secrets.get(path, {})
            current = max(versions, default=0)
            if cas is not None and cas != current:
                raise VaultError(400, CAS_MISMATCH)
            encoded = json.dumps(data, separators=(",", ":"), ensure_ascii=False).encode()
            if len(encoded) + ENTRY_OVERHEAD_BYTES > MAX_VALUE_BYTES:
                problem = "put failed due to value being too large"
                raise VaultError(500, f"1 error occurred:\n\t* {problem}")
            lifetime, now = self._version_lifetime(path), self.now()
            deletion_time = "" if lifetime is None else self._timestamp(now + lifetime)
            versions[current + 1] = Version(
                deepcopy(dict(data)), self._timestamp(now), deletion_time
            )
            versions.pop(current + 1 - MAX_VERSIONS, None)
            self.secrets[path] = versions
            return {**versions[current + 1].metadata(), "version": current + 1}

    def metadata(self, path: str) -> dict[str, Any]:
        """Return a secret's metadata: the current version number and the state of every version."""
        with self.lock:
            versions = self.secrets.get(path, {})
            if not versions and path not in self.delete_version_after:
                raise VaultError(404)
            current = max(versions, default=0)
            return {
                "current_version": current,
                "updated_time": versions[current].created_time if versions else self._timestamp(),
                "versions": {
                    str(number): version.metadata() for number, version in versions.items()
                },
            }

    def names(self, folder: str) -> list[str]:
        """Return a folder's sorted entries, like Vault's LIST. Subfolders end with a slash.

        Raises a 404 `VaultError` if the folder is empty.
        """
        with self.lock:
            folder = f"{folder.strip('/')}/".lstrip("/")
            paths = {*self.secrets, *(path for path in self.delete_version_after if path)}
            relative_paths = (
                path.removeprefix(folder) for path in paths if path.startswith(folder)
            )
            entries = {
                first + slash
                for first, slash, _ in (path.partition("/") for path in relative_paths)
            }
            if not entries:
                raise VaultError(404)
            return sorted(entries)

    def delete(self, path: str) -> None:
        """Soft-delete the current version. Its number is not reused."""
        with self.lock:
            if versions := self.secrets.get(path):
                current = versions[max(versions)]
                if not current.deleted(self.now()):
                    current.deletion_time = self._timestamp()

    def destroy(self, path: str, numbers: list[int]) -> None:
        """Permanently remove the data of the given versions."""
        with self.lock:
            for number in set(numbers) & set(self.secrets.get(path, {})):
                self.secrets[path][number].data = None
                self.secrets[path][number].destroyed = True

    def _version_lifetime(self, path: str) -> timedelta | None:
        """Return the shorter of the engine's and the secret's `delete_version_after`, or None.

        A negative engine setting disables automatic deletion for all secrets.
        """
        engine = self.delete_version_after.get("") or timedelta.max
        secret = self.delete_version_after.get(path) or timedelta.max
        shorter = min(engine, secret)
        return None if engine < timedelta(0) or shorter == timedelta.max else shorter

    def _timestamp(self, at: datetime | None = None) -> str:
        """Format a time like Vault does, with nanoseconds that vary even if the clock is frozen."""
        self._timestamp_count += 1
        at = (at or self.now()).astimezone(UTC)
        return f"{at:%Y-%m-%dT%H:%M:%S.%f}{self._timestamp_count % 999 + 1:03}".rstrip("0") + "Z"

    # --- tokens

    def add_policy(self, name: str, rules: Mapping[str, set[str]]) -> None:
        """Define a policy as capabilities by path pattern, with Vault's `+` and `*` wildcards."""
        self._policies[name] = rules

    def add_token(
        self, policies: tuple[str, ...] = ("root",), *, ttl: timedelta | None = None
    ) -> str:
        """Create and return a token. With `ttl`, the token expires unless it is renewed."""
        with self.lock:
            token = f"hvs.{self._random_bytes(24).hex()}"
            if "root" not in policies:
                policies = tuple(sorted({"default", *policies}))
            expires_at = None if ttl is None else self.now() + ttl
            self._tokens[token] = _Token(token, policies, ttl, expires_at)
            return token

    def revoke(self, token: str) -> None:
        """Invalidate a token. An unknown token is ignored."""
        with self.lock:
            self._tokens.pop(token, None)

    def add_approle(self, policies: tuple[str, ...], *, uses: int = 0) -> tuple[str, str]:
        """Create an AppRole, and return its role ID and a secret ID, for `uses` logins if not 0."""
        ids = (
            str(uuid.UUID(bytes=self._random_bytes(16))),
            str(uuid.UUID(bytes=self._random_bytes(16))),
        )
        self._roles[ids] = policies
        self._remaining_uses[ids[1]] = uses or math.inf
        return ids

    def login(self, role_id: Any, secret_id: Any) -> dict[str, Any]:
        """Log in with an AppRole, and return the `auth` block of the response."""
        if (role_id, secret_id) not in self._roles or not self.has_secret_id(secret_id):
            raise VaultError(400, "invalid role or secret ID")
        self._remaining_uses[secret_id] -= 1
        token = self.add_token(self._roles[role_id, secret_id], ttl=timedelta(hours=1))
        self._tokens[token].replicated_at = self.now() + self.login_lag if self.login_lag else None
        return self.auth(self._tokens[token])

    def has_secret_id(self, secret_id: Any) -> bool:
        """Return whether a secret ID exists. Vault deletes a secret ID after its last use."""
        return self._remaining_uses.get(secret_id, 0) > 0

    def check(self, token: str | None, path: str, capability: str) -> _Token:
        """Return the token's record if it is valid and has the capability, or else raise a 403."""
        if not token:
            raise VaultError(403, "permission denied")
        record = self._tokens.get(token)
        if record is None or (record.expires_at is not None and record.expires_at <= self.now()):
            problems = "\n\t* permission denied\n\t* invalid token\n\n"
            raise VaultError(403, f"2 errors occurred:{problems}")
        if record.replicated_at is not None and self.now() < record.replicated_at:
            raise VaultError(412, "required index state not present")
        if not self.capabilities(record, path) & {"root", capability}:
            raise VaultError(403, "1 error occurred:\n\t* permission denied\n\n")
        return record

    def may(self, token: str | None, path: str, capability: str) -> bool:
        """Return whether a token is valid and has a capability on a path."""
        try:
            self.check(token, path, capability)
        except VaultError:
            return False
        return True

    def capabilities(self, token: _Token, path: str) -> set[str]:
        """Return the capabilities that a token's policies grant on a path."""
        if "root" in token.policies:
            return {"root"}
        rules = [
            rule for policy in token.policies for rule in self._policies.get(policy, {}).items()
        ]
        return {
            capability
            for pattern, allowed in rules
            if _matches_policy_path(pattern, path)
            for capability in allowed
        }

    def lookup(self, token: _Token) -> dict[str, Any]:
        """Return the data of the `lookup-self` response."""
        return {
            "id": token.id,
            "policies": list(token.policies),
            "ttl": token.seconds_left(self.now()),
            "renewable": token.ttl is not None,
        }

    def renew(self, token: _Token) -> dict[str, Any]:
        """Reset a token's TTL, and return the `auth` block of the response."""
        if token.ttl is None:
            raise VaultError(400, "lease is not renewable")
        token.expires_at = self.now() + token.ttl
        return self.auth(token)

    def auth(self, token: _Token) -> dict[str, Any]:
        """Return the `auth` block of a login or renewal response."""
        return {
            "client_token": token.id,
            "policies": list(token.policies),
            "lease_duration": token.seconds_left(self.now()),
            "renewable": token.ttl is not None,
        }


def _matches_policy_path(pattern: str, path: str) -> bool:
    """Return whether a path matches a policy's path pattern."""
    regex = re.escape(pattern.removesuffix("*")).replace(r"\+", "[^/]+")
    return re.fullmatch(regex + (".*" if pattern.endswith("*") else ""), path) is not None


# --- the API -------------------------------------------------------------------------------------


def vault_app(vault: SimulatedVault) -> Starlette:
    """Return the ASGI application that serves a simulated Vault."""

    async def serve(request: Request) -> Response:
        raw = await request.body()
        try:
            body = _parse_body(raw)
            with vault.lock:
                response = _handle_request(vault, request, request.path_params["path"], body)
        except VaultError as error:
            return JSONResponse(error.body(), error.status)
        return Response(status_code=204) if response is None else response

    methods = ["GET", "POST", "PUT", "PATCH", "DELETE", "LIST"]
    return Starlette(routes=[Route("/v1/{path:path}", serve, methods=methods)])


def _parse_body(raw: bytes) -> Any:
    """Return a parsed JSON request body, or ``{}`` if it is empty.

    Raises `VaultError` if the body exceeds one of Vault's default size limits.
    """
    if len(raw) > MAX_REQUEST_BYTES:
        raise VaultError(413, "http: request body too large")
    body = json.loads(raw) if raw else {}
    unchecked = [body]
    while unchecked:
        value = unchecked.pop()
        if isinstance(value, str) and len(value.encode()) > MAX_VALUE_BYTES:
            raise VaultError(500, "JSON string value exceeds allowed length")
        if isinstance(value, dict):
            if len(value) > MAX_JSON_ENTRIES:
                raise VaultError(500, "JSON object exceeds allowed entry count")
            unchecked += value.values()
        if isinstance(value, list):
            if len(value) > MAX_JSON_ENTRIES:
                raise VaultError(500, "JSON array exceeds allowed element count")
            unchecked += value
    return body


_SECONDS_PER_UNIT = {"h": 3600, "m": 60, "s": 1}


def _parse_duration(text: str) -> timedelta:
    """Parse a duration such as `1h30m` or `-1s`."""
    seconds = sum(
        int(count) * _SECONDS_PER_UNIT[unit] for count, unit in re.findall(r"(\d+)([hms])", text)
    )
    return timedelta(seconds=-seconds if text.startswith("-") else seconds)


def _handle_request(
    vault: SimulatedVault, request: Request, path: str, body: Any
) -> Response | None:
    """Authorize and execute one API request. Return None for a success without a body."""
    method = "POST" if request.method == "PUT" else request.method
    if method == "GET" and request.query_params.get("list") == "true":
        method = "LIST"
    token = request.headers.get("x-vault-token")
    if path in {"sys/health", "sys/seal-status"}:
        return _report_health(vault, request, path)
    if vault.sealed:
        raise VaultError(503, "Vault is sealed")
    match method, path.split("/", 2):
        case "POST", ["auth", "approle", "login"]:
            return _success_response(auth=vault.login(body.get("role_id"), body.get("secret_id")))
        case "POST", ["auth", "approle", route] if route.endswith("/secret-id/lookup"):
            vault.check(token, path, "update")
            if not vault.has_secret_id(body.get("secret_id")):
                return None
            return _success_response({"expiration_time": "0001-01-01T00:00:00Z"})
        case "GET", ["auth", "token", "lookup-self"]:
            return _success_response(vault.lookup(vault.check(token, path, "read")))
        case "POST", ["auth", "token", "renew-self"]:
            return _success_response(auth=vault.renew(vault.check(token, path, "update")))
        case "POST", ["auth", "token", "revoke-self"]:
            vault.revoke(vault.check(token, path, "update").id)
            return None
        case "POST", ["sys", "capabilities-self"]:
            holder = vault.check(token, path, "update")
            return _success_response(
                {
                    queried_path: sorted(vault.capabilities(holder, queried_path)) or ["deny"]
                    for queried_path in body["paths"]
                }
            )
        case "GET", ["sys", "internal", "ui/mounts"]:
            vault.check(token, "auth/token/lookup-self", "read")
            return _success_response({"auth": {}, "secret": {"secret/": _MOUNT}})
        case "GET", ["sys", "internal", subpath] if subpath.startswith("ui/mounts/secret/"):
            vault.check(token, "auth/token/lookup-self", "read")
            return _success_response(_MOUNT)
        case "LIST", ["secret", "metadata", *folder]:
            name = "".join(folder).strip("/")
            folder_path = f"secret/metadata/{name}".rstrip("/")
            # Vault accepts either spelling.
            with_slash = vault.may(token, f"{folder_path}/", "list")
            vault.check(token, f"{folder_path}/" if with_slash else folder_path, "list")
            return _success_response({"keys": vault.names(name)})
    return _handle_kv_request(vault, request, method, path, body)


def _report_health(vault: SimulatedVault, request: Request, path: str) -> Response:
    health = {"initialized": True, "sealed": vault.sealed, "version": VERSION}
    if path == "sys/seal-status":
        return JSONResponse(health)
    health["standby"] = vault.sealed or vault.node_fault is not None
    if vault.node_fault is not None:
        return JSONResponse(health, vault.node_fault)
    sealed_status = request.query_params.get("sealedcode", "503")
    return JSONResponse(health, int(sealed_status) if vault.sealed else 200)


def _handle_kv_request(
    vault: SimulatedVault, request: Request, method: str, path: str, body: Any
) -> Response | None:
    """Authorize and execute a request to the KV engine, or reject an unknown route."""
    name = "".join(path.split("/", 2)[2:])
    version = request.query_params.get("version", 0)
    write_capability = "update" if name in vault.secrets else "create"

    def write() -> dict[str, Any]:
        cas = body.get("options", {}).get("cas")
        if method == "POST":
            return vault.write(name, body["data"], cas)
        return vault.write(name, _apply_merge_patch(vault.read(name)["data"], body["data"]), cas)

    def configure() -> None:
        vault.delete_version_after[name] = _parse_duration(body["delete_version_after"])

    def delete_metadata() -> None:
        vault.secrets.pop(name, None)
        vault.delete_version_after.pop(name, None)

    routes: dict[str, tuple[str, Callable[[], dict[str, Any] | None]]] = {
        "GET secret/data/": ("read", lambda: vault.read(name, int(version))),
        "POST secret/data/": (write_capability, write),
        "PATCH secret/data/": ("patch", write),
        "DELETE secret/data/": ("delete", lambda: vault.delete(name)),
        "GET secret/metadata/": ("read", lambda: vault.metadata(name)),
        "POST secret/metadata/": (write_capability, configure),
        "DELETE secret/metadata/": ("delete", delete_metadata),
        "POST secret/destroy/": ("update", lambda: vault.destroy(name, body["versions"])),
        "POST secret/config": ("update", configure),
    }
    capability, execute = routes.get(f"{method} {path.removesuffix(name)}", ("read", None))
    vault.check(request.headers.get("x-vault-token"), path, capability)
    if execute is None:
        raise VaultError(404, f'no handler for route "{path}". route entry not found.')
    data = execute()
    return None if data is None else _success_response(data)


def _apply_merge_patch(old: Any, patch: Any) -> Any:
    """Apply a JSON merge patch (RFC 7396) to a value and return the result."""
    if not isinstance(patch, dict):
        return patch
    merged = dict(old) if isinstance(old, dict) else {}
    for name, value in patch.items():
        if value is None:
            merged.pop(name, None)
        else:
            merged[name] = _apply_merge_patch(merged.get(name), value)
    return merged


def _success_response(data: Any = None, auth: Any = None) -> Response:
    """Return a 200 response with `data` and `auth` in Vault's envelope."""
    return JSONResponse(_envelope(data, auth))


def _envelope(data: Any, auth: Any = None) -> dict[str, Any]:
    """Return a response body with `data`, `auth` and the fields that every Vault response has."""
    return {
        "request_id": str(uuid.uuid4()),
        "lease_id": "",
        "renewable": False,
        "lease_duration": 0,
        "data": data,
        "wrap_info": None,
        "warnings": None,
        "auth": auth,
    }
