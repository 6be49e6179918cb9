"""Simulated applications that read their key from Vault and call OpenRouter with it.

A consumer sees what a real application would see, so a correct rotation causes no consumer
failures. Reports identify keys by hash and never contain a plaintext key.
"""

import hashlib
import http.client
import json
import threading
import time
from collections import Counter
from collections.abc import Sequence
from copy import replace
from datetime import UTC, datetime
from typing import Self
from urllib.parse import urlsplit

from msgspec import Struct, field

_COMPLETION_REQUEST = json.dumps(
    {"model": "sandbox/echo", "messages": [{"role": "user", "content": "ping"}]}
)


class ConsumerTarget(Struct, frozen=True):
    """The name of one consumer, and the Vault field from which it reads its key."""

    name: str
    mount: str
    path: str
    field: str


class Failure(Struct, frozen=True):
    """A request to OpenRouter that failed from the application's point of view."""

    target: str
    at: datetime
    status: int
    """The HTTP status, or 0 if there was no complete response or the consumer had no key."""
    what: str
    """The cause: a status such as `HTTP 401`, the name of a network error, or `no key`."""
    key_hash: str | None


class Report(Struct):
    """The request counts and failures of all consumers so far."""

    calls: int = 0
    """The number of requests to OpenRouter, including failed requests."""
    failures: tuple[Failure, ...] = ()
    reads: int = 0
    """The number of reads from Vault, including failed reads."""
    failed_reads: int = 0
    """The number of failed reads. After a failed read, a consumer keeps using its cached key."""
    calls_by_key: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The number of successful requests, by target name and key hash."""

    def counts_for(self, target: str) -> tuple[int, int]:
        """Return the total and the failed number of requests of one target's consumer."""
        failed = sum(failure.target == target for failure in self.failures)
        succeeded = sum(count for (name, _), count in self.calls_by_key.items() if name == target)
        return succeeded + failed, failed


class _Connection:
    """A persistent HTTP connection that reconnects after a failure."""

    def __init__(self, url: str, timeout: float) -> None:
        address = urlsplit(url)
        self._prefix = address.path
        self._http = http.client.HTTPConnection(address.netloc, timeout=timeout)

    def call(
        self, method: str, path: str, headers: dict[str, str], payload: str | None = None
    ) -> tuple[int, bytes]:
        """Send a request and return the response's status and body.

        Raises:
            OSError, HTTPException: no complete response arrived.
        """
        try:
            self._http.request(method, self._prefix + path, payload, headers)
            response = self._http.getresponse()
            return response.status, response.read()
        except OSError, http.client.HTTPException:
            self.close()
            raise

    def close(self) -> None:
        self._http.close()


class ConsumerFleet:
    """Runs one consumer thread for each target.

    Args:
        targets: the secrets to read, each by its own consumer.
        openrouter_url: the base URL of OpenRouter, including `/api/v1`.
        vault_url: the address of Vault.
        vault_token: a token with the `read` capability on the secrets.
        rate: the requests per second of each consumer.
        cache_for: the seconds for which a consumer uses a key before reading it again.
        timeout: the timeout of a request to OpenRouter, in seconds.
        read_timeout: the timeout of a read from Vault; defaults to `timeout`. A consumer sends no
            requests while it waits for a read, so a slow read makes its key look unused.
    """

    def __init__(
        self,
        targets: Sequence[ConsumerTarget],
        *,
        openrouter_url: str,
        vault_url: str,
        vault_token: str,
        rate: float = 10.0,
        cache_for: float = 5.0,
        timeout: float = 10.0,
        read_timeout: float | None = None,
    ) -> None:
        self._openrouter_url = openrouter_url
        self._vault_url = vault_url
        self._vault_token = vault_token
        self._interval = 1 / rate
        self._cache_for = cache_for
        self._timeout = timeout
        self._read_timeout = timeout if read_timeout is None else read_timeout
        self._stopping = threading.Event()
        self._lock = threading.Lock()
        self._report = Report()
        self._threads = [
            threading.Thread(
                target=self._run, args=(target, self._interval * number / len(targets)), daemon=True
            )
            for number, target in enumerate(targets)
        ]

    def start(self) -> Self:
        """Start all consumers, and return this fleet. A fleet can be started only once."""
        for thread in self._threads:
            thread.start()
        return self

    def stop(self) -> Report:
        """Stop all consumers, wait for requests in progress, and return the final report."""
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        return self.report()

    def report(self) -> Report:
        """Return a snapshot of the report so far."""
        with self._lock:
            return replace(self._report, calls_by_key=self._report.calls_by_key.copy())

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _run(self, target: ConsumerTarget, delay: float) -> None:
        """Run one consumer until the fleet stops. `delay` staggers the consumers' requests.

        The consumer calls OpenRouter at the fleet's rate, and reads its key again when the cache
        expires.
        """
        vault = _Connection(self._vault_url, self._read_timeout)
        provider = _Connection(self._openrouter_url, self._timeout)
        key, read_at = None, 0.0
        due = time.monotonic() + delay
        while not self._stopping.wait(max(0.0, due - time.monotonic())):
            now = time.monotonic()
            is_stale = key is None or now - read_at >= self._cache_for
            if is_stale and (current_key := self._read(vault, target)):
                key, read_at = current_key, now
            self._call(provider, target.name, key)
            due = max(due + self._interval, time.monotonic())
        vault.close()
        provider.close()

    def _read(self, vault: _Connection, target: ConsumerTarget) -> str | None:
        """Read a target's key from Vault and count the read. Return None if the read fails."""
        path = f"/v1/{target.mount}/data/{target.path}"
        value: str | None = None
        try:
            _, body = vault.call("GET", path, {"X-Vault-Token": self._vault_token})
            value = json.loads(body)["data"]["data"][target.field]
        except OSError, http.client.HTTPException, ValueError, KeyError, TypeError:
            pass
        with self._lock:
            self._report.reads += 1
            self._report.failed_reads += not value
        return value

    def _call(self, provider: _Connection, target: str, key: str | None) -> None:
        """Request one completion and record the outcome. Having no key counts as a failure."""
        status, cause = 0, "no key"
        key_hash = None
        if key is not None:
            key_hash = hashlib.sha256(key.encode()).hexdigest()
            headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
            try:
                status, body = provider.call(
                    "POST", "/chat/completions", headers, _COMPLETION_REQUEST
                )
                cause = "" if status == 200 and json.loads(body) else f"HTTP {status}"
            except (OSError, http.client.HTTPException, ValueError) as error:
                status, cause = 0, type(error).__name__
        with self._lock:
            self._report.calls += 1
            if cause:
                self._report.failures += (
                    Failure(target, datetime.now(UTC), status, cause, key_hash),
                )
            else:
                self._report.calls_by_key[target, key_hash or ""] += 1
