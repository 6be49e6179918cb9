"""Searches the KV engines of a Vault. It only lists and reads.

Other engines are never read, because a read can have side effects there: reading below
``database/creds`` creates a credential.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice

from rotator.adapters.vault.client import MountedPath, VaultClient, validate_secret_path
from rotator.adapters.vault.errors import SERVICE
from rotator.adapters.vault.kv import VaultSecretStore, list_folder
from rotator.errors import RejectedError, ServiceError, TransientError
from rotator.ports import Clock, SecretVersion
from rotator.structs import Frozen

MAX_REQUESTS_PER_SECOND = 200
"""The search's rate limit. Even a small Vault handles thousands of requests per second."""

SEARCH_THREADS = 8
_BATCH_SIZE = 4 * SEARCH_THREADS
"""The number of secrets whose values are in memory at a time."""

_MAX_ATTEMPTS = 3
_MAX_RETRY_DELAY_SECONDS = 10.0
_MAX_CONSECUTIVE_FAILURES = 8
"""This many failed reads in a row mean that Vault is unavailable, not that a secret is damaged."""

_CAPABILITIES_BATCH_SIZE = 500


class SecretListing(Frozen):
    """The secrets that a search found, and what it had to skip.

    Attributes:
        secrets: the sorted paths of the readable secrets.
        closed: the folders that the token may not list, each with a trailing slash.
        refused: the secrets that the token may not read, or whose paths rotator does not support.
    """

    secrets: tuple[str, ...]
    closed: tuple[str, ...]
    refused: tuple[str, ...]


class VaultSearch:
    """Lists and reads secrets with one token's capabilities, at a limited request rate."""

    def __init__(self, client: VaultClient, clock: Clock) -> None:
        self._vault = client
        self._clock = clock
        self._store = VaultSecretStore(client)

    def engines(self) -> Mapping[str, str]:
        """Return the type of each engine in which the token has any capability, by mount.

        The types are ``kv-v2``, ``kv-v1``, and Vault's own names for other engines. The lookup
        needs no capability. It also caches the KV version 2 mounts, which `find` relies on.

        Raises:
            ServiceError: Vault does not return the engines.
        """
        response = self._vault.call(
            "list engines",
            lambda adapter: adapter.get("/v1/sys/internal/ui/mounts"),
            needs="read on sys/internal/ui/mounts",
        )
        engines = response.data.get("secret")
        if not isinstance(engines, dict):
            raise TransientError(SERVICE, "list engines", "the response lists no engines")
        kinds = {mount.strip("/"): _engine_kind(engine) for mount, engine in engines.items()}
        for mount, kind in kinds.items():
            if kind == "kv-v2":
                self._vault.learn(mount)
        return kinds

    def find(self, starts: Iterable[str], stopping: Callable[[], bool]) -> SecretListing:
        """List all secrets at and below the given paths in KV version 2 engines, breadth first.

        Args:
            starts: mounts that `engines` returned, or paths in them. A path may be a secret, a
                folder or both.
            stopping: returns whether to stop early, in which case the listing is incomplete.

        Raises:
            ServiceError: Vault is unavailable.
        """
        folders = list(dict.fromkeys(starts))
        secret_paths = {
            path for path in folders if "/" in path and self._vault.known(path) is not None
        }
        unlistable, invalid_paths = list[str](), list[str]()
        while folders:
            subfolders: list[str] = []
            for folder, names in self._map_rate_limited(self._list_folder, folders, stopping):
                if isinstance(names, ServiceError):
                    raise names
                if names is None:
                    unlistable.append(f"{folder}/")
                    continue
                for name in names:
                    path = f"{folder}/{name.removesuffix('/')}"
                    if not _is_valid_path(path):
                        invalid_paths.append(path)
                    elif name.endswith("/"):
                        subfolders.append(path)
                    else:
                        secret_paths.add(path)
            folders = sorted(set(subfolders))
        secrets = sorted(secret_paths)
        readable = self._filter_readable(secrets)
        return SecretListing(
            tuple(secret for secret in secrets if secret in readable),
            tuple(sorted(unlistable)),
            (*invalid_paths, *(secret for secret in secrets if secret not in readable)),
        )

    def read(
        self, paths: Iterable[str], stopping: Callable[[], bool]
    ) -> Iterator[tuple[str, SecretVersion | ServiceError]]:
        """Yield each path, in order, with its current version or the error from reading it.

        Raises:
            ServiceError: Vault has become unavailable, or rejects the token.
        """
        consecutive_failures = 0
        for path, result in self._map_rate_limited(self._store.read, paths, stopping):
            consecutive_failures = (
                consecutive_failures + 1 if isinstance(result, TransientError) else 0
            )
            if consecutive_failures == _MAX_CONSECUTIVE_FAILURES:
                assert isinstance(result, TransientError)
                raise result
            yield path, result

    def _list_folder(self, folder: str) -> tuple[str, ...] | None:
        """Return the entries of a folder, or None if the token may not list it."""
        try:
            return list_folder(self._vault, self._split_at_mount(f"{folder}/-"))
        except RejectedError as error:
            if error.status == 403:
                return None
            raise

    def _filter_readable(self, secrets: list[str]) -> set[str]:
        """Return the secrets that the token may read, to keep denials out of Vault's audit log.

        If the token may not look up its capabilities, all secrets are returned.
        """
        readable: set[str] = set()
        for start in range(0, len(secrets), _CAPABILITIES_BATCH_SIZE):
            batch = secrets[start : start + _CAPABILITIES_BATCH_SIZE]
            policy_paths = {path: self._split_at_mount(path).data for path in batch}
            capabilities = self._vault.capabilities(policy_paths.values())
            readable |= {
                path
                for path, policy_path in policy_paths.items()
                if capabilities is None or capabilities[policy_path] & {"read", "root"}
            }
        return readable

    def _split_at_mount(self, path: str) -> MountedPath:
        """Return a path split at its mount, which `engines` must have cached."""
        mounted = self._vault.known(path)
        assert mounted is not None
        return mounted

    def _map_rate_limited[T](
        self, request: Callable[[str], T], paths: Iterable[str], stopping: Callable[[], bool]
    ) -> Iterator[tuple[str, T | ServiceError]]:
        """Call `request` for each path in rate-limited parallel batches. Yield results in order.

        An error that `_call_with_retries` returns is yielded in place of the result.

        No further batch is started once `stopping` returns True.
        """
        remaining_paths = iter(paths)
        with ThreadPoolExecutor(SEARCH_THREADS, thread_name_prefix="search") as pool:
            while not stopping() and (batch := list(islice(remaining_paths, _BATCH_SIZE))):
                started_at = self._clock.monotonic()
                yield from zip(
                    batch, pool.map(partial(self._call_with_retries, request), batch), strict=True
                )
                self._clock.sleep(
                    started_at + len(batch) / MAX_REQUESTS_PER_SECOND - self._clock.monotonic()
                )

    def _call_with_retries[T](self, request: Callable[[str], T], path: str) -> T | ServiceError:
        """Call `request`, retrying transient errors, and return its result or its error.

        `UnauthorizedError` propagates, because a rejected token ends the search.
        """
        for tries_left in reversed(range(_MAX_ATTEMPTS)):
            try:
                return request(path)
            except RejectedError as rejection:
                return rejection
            except TransientError as error:
                if not tries_left:
                    return error
                retry_after = error.retry_after
            self._clock.sleep(
                min(1.0 if retry_after is None else retry_after, _MAX_RETRY_DELAY_SECONDS)
            )
        raise AssertionError


def _engine_kind(engine: object) -> str:
    """Return ``kv-v2``, ``kv-v1`` or Vault's own type name for an entry of the mount listing."""
    kind = engine.get("type") if isinstance(engine, dict) else None
    options = engine.get("options") if isinstance(engine, dict) else None
    if kind not in {"kv", "generic"}:
        return str(kind)
    return "kv-v2" if isinstance(options, dict) and options.get("version") == "2" else "kv-v1"


def _is_valid_path(path: str) -> bool:
    """Return whether `validate_secret_path` accepts a path."""
    try:
        validate_secret_path(path)
    except RejectedError:
        return False
    return True
