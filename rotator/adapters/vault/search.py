"""Looks through the KV engines of a Vault. It lists and reads, and changes nothing.

Other engines are never read: a read below ``database/creds`` makes a credential.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TypeVar

from rotator.adapters.vault.client import MountedPath, VaultClient, validate_secret_path
from rotator.adapters.vault.errors import SERVICE
from rotator.adapters.vault.kv import VaultSecretStore, list_folder
from rotator.errors import RejectedError, ServiceError, TransientError
from rotator.ports import Clock, SecretVersion

T = TypeVar("T")

MAX_REQUESTS_PER_SECOND = 200
"""The most calls a second. A small Vault answers thousands."""

SEARCH_THREADS = 8
_BATCH_SIZE = 4 * SEARCH_THREADS
"""Secrets of which the values are in memory."""

_MAX_ATTEMPTS = 3
_MAX_RETRY_DELAY_SECONDS = 10.0
_MAX_CONSECUTIVE_FAILURES = 8
"""So many secrets in a row without an answer mean that Vault is away, not that one is damaged."""

_CAPABILITIES_BATCH_SIZE = 500


@dataclass(frozen=True, slots=True)
class SecretListing:
    """What there is to read.

    Attributes:
        secrets: their paths, in order.
        closed: folders that our token may not list, with a slash at the end.
        refused: secrets that our token may not read, or whose names no configuration can have.
    """

    secrets: tuple[str, ...]
    closed: tuple[str, ...]
    refused: tuple[str, ...]


class VaultSearch:
    """A search with the rights of one token, at most `MAX_REQUESTS_PER_SECOND` calls a second."""

    def __init__(self, client: VaultClient, clock: Clock) -> None:
        self._vault = client
        self._clock = clock
        self._store = VaultSecretStore(client)

    def engines(self) -> Mapping[str, str]:
        """Return the kind of each engine that our token has a right in, by its mount.

        The kinds are ``kv-v2``, ``kv-v1``, and Vault's own words for others. This needs no right.

        Raises:
            ServiceError: Vault does not say.
        """
        answer = self._vault.call(
            "list engines",
            lambda via: via.get("/v1/sys/internal/ui/mounts"),
            needs="read on sys/internal/ui/mounts",
        )
        told = answer.data.get("secret")
        if not isinstance(told, dict):
            raise TransientError(SERVICE, "list engines", "the answer names no engines")
        kinds = {mount.strip("/"): _engine_kind(each) for mount, each in told.items()}
        for mount, kind in kinds.items():
            if kind == "kv-v2":
                self._vault.learn(mount)
        return kinds

    def find(self, starts: Iterable[str], stopping: Callable[[], bool]) -> SecretListing:
        """List every secret at and below some paths of KV engines of version 2.

        Args:
            starts: mounts, or paths in them. A path may be a secret, a folder or both.
            stopping: ends the search early. Then the listing is not complete.

        Raises:
            ServiceError: Vault does not answer.
        """
        folders = list(dict.fromkeys(starts))
        found = {each for each in folders if "/" in each and self._vault.known(each) is not None}
        closed, odd = list[str](), list[str]()
        while folders:
            below: list[str] = []
            for folder, names in self._map_rate_limited(self._list_folder, folders, stopping):
                if isinstance(names, ServiceError):
                    raise names
                if names is None:
                    closed.append(f"{folder}/")
                    continue
                for name in names:
                    path = f"{folder}/{name.removesuffix('/')}"
                    if not _is_valid_path(path):
                        odd.append(path)
                    elif name.endswith("/"):
                        below.append(path)
                    else:
                        found.add(path)
            folders = sorted(set(below))
        secrets = sorted(found)
        allowed = self._filter_readable(secrets)
        return SecretListing(
            tuple(each for each in secrets if each in allowed),
            tuple(sorted(closed)),
            (*odd, *(each for each in secrets if each not in allowed)),
        )

    def read(
        self, paths: Iterable[str], stopping: Callable[[], bool]
    ) -> Iterator[tuple[str, SecretVersion | ServiceError]]:
        """Read the current versions of secrets, in their order.

        Raises:
            ServiceError: Vault does not answer any more, or refuses the token.
        """
        silent = 0
        for path, found in self._map_rate_limited(self._store.read, paths, stopping):
            silent = silent + 1 if isinstance(found, TransientError) else 0
            if silent == _MAX_CONSECUTIVE_FAILURES:
                assert isinstance(found, TransientError)
                raise found
            yield path, found

    def _list_folder(self, folder: str) -> tuple[str, ...] | None:
        """Return what is in a folder, or None if our token may not list it."""
        try:
            return list_folder(self._vault, self._split_at_mount(f"{folder}/-"))
        except RejectedError as refused:
            if refused.status == 403:
                return None
            raise

    def _filter_readable(self, secrets: list[str]) -> set[str]:
        """Return which secrets our token may read, so that no refusal fills Vault's audit trail."""
        allowed: set[str] = set()
        for start in range(0, len(secrets), _CAPABILITIES_BATCH_SIZE):
            part = secrets[start : start + _CAPABILITIES_BATCH_SIZE]
            places = {path: self._split_at_mount(path).data for path in part}
            rights = self._vault.capabilities(places.values())
            allowed |= {
                path
                for path, place in places.items()
                if rights is None or rights[place] & {"read", "root"}
            }
        return allowed

    def _split_at_mount(self, path: str) -> MountedPath:
        place = self._vault.known(path)
        assert place is not None
        return place

    def _map_rate_limited(
        self, work: Callable[[str], T], paths: Iterable[str], stopping: Callable[[], bool]
    ) -> Iterator[tuple[str, T | ServiceError]]:
        """Do something for each path in a few threads, and return the results in order."""
        rest = iter(paths)
        with ThreadPoolExecutor(SEARCH_THREADS, thread_name_prefix="search") as pool:
            while not stopping() and (some := list(islice(rest, _BATCH_SIZE))):
                begun = self._clock.monotonic()
                yield from zip(
                    some, pool.map(partial(self._call_with_retries, work), some), strict=True
                )
                self._clock.sleep(
                    begun + len(some) / MAX_REQUESTS_PER_SECOND - self._clock.monotonic()
                )

    def _call_with_retries(self, work: Callable[[str], T], path: str) -> T | ServiceError:
        """Try a few times. A refused token ends the search."""
        for tries_left in reversed(range(_MAX_ATTEMPTS)):
            try:
                return work(path)
            except RejectedError as refused:
                return refused
            except TransientError as error:
                if not tries_left:
                    return error
                wait = error.retry_after
            self._clock.sleep(min(1.0 if wait is None else wait, _MAX_RETRY_DELAY_SECONDS))
        raise AssertionError


def _engine_kind(engine: object) -> str:
    kind = engine.get("type") if isinstance(engine, dict) else None
    options = engine.get("options") if isinstance(engine, dict) else None
    if kind not in {"kv", "generic"}:
        return str(kind)
    return "kv-v2" if isinstance(options, dict) and options.get("version") == "2" else "kv-v1"


def _is_valid_path(path: str) -> bool:
    try:
        validate_secret_path(path)
    except RejectedError:
        return False
    return True
