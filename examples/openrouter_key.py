"""Authenticate httpx requests with the current key from Vault. Requires httpx and hvac.

    vault = hvac.Client(url="https://vault.example.com:8200", token=..., timeout=2)
    auth = OpenRouterKey(vault, "secret", "apps/billing")
    client = httpx.Client(auth=auth, timeout=600)
    async_client = httpx.AsyncClient(auth=auth, timeout=600)
    openrouter = OpenRouter(api_key="", client=client, async_client=async_client)  # the official SDK
    openai = OpenAI(api_key="unused", base_url="https://openrouter.ai/api/v1", http_client=client)

Keep Vault's timeout short, because a request waits for the read. Give `openai` a plain httpx.Client,
as above. Since version 3, its DefaultHttpxClient is based on httpx2, which rejects this class.

This class does not renew the Vault token, and cannot read a new key after the token has expired.
Use a periodic token, and call `vault.auth.token.renew_self()` several times in each period.
Alternatively, point `url` at a Vault Proxy with `use_auto_auth_token = "force"`, which logs in and
renews its own token.
"""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Generator

import httpx
import hvac
import requests

log = logging.getLogger(__name__)


class BeingPrepared(Exception):
    """The secret has no key. Normally, rotator creates the first key within a minute.

    A customer who has ended, or whose sign-up was refused, has no key either. rotator's
    customer API tells these cases apart: see `rotator docs customer-signup`.
    """


class OpenRouterKey(httpx.Auth):
    """Caches the key for five minutes, and reads it again immediately if OpenRouter rejects it."""

    def __init__(
        self,
        vault: hvac.Client,
        mount: str,
        path: str,
        field: str = "OPENROUTER_API_KEY",
        cache_seconds: float = 300,
    ) -> None:
        self._vault, self._mount, self._path, self._field = vault, mount, path, field
        self._cache_seconds = cache_seconds
        self._key = ""
        self._read_at = 0.0

    def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response]:
        if self._is_stale():
            self._read()
        request.headers["Authorization"] = f"Bearer {self._key}"
        response = yield request
        if response.status_code == 401:
            self._read(was_rejected=True)
            request.headers["Authorization"] = f"Bearer {self._key}"
            yield request

    async def async_auth_flow(
        self, request: httpx.Request
    ) -> AsyncGenerator[httpx.Request, httpx.Response]:
        """Like `auth_flow`, but reads Vault in a thread, because hvac would block the event loop."""
        if self._is_stale():
            await asyncio.to_thread(self._read)
        request.headers["Authorization"] = f"Bearer {self._key}"
        response = yield request
        if response.status_code == 401:
            await asyncio.to_thread(self._read, was_rejected=True)
            request.headers["Authorization"] = f"Bearer {self._key}"
            yield request

    def _is_stale(self) -> bool:
        return not self._key or time.monotonic() - self._read_at > self._cache_seconds

    def _read(self, *, was_rejected: bool = False) -> None:
        self._read_at = time.monotonic()
        try:
            secret = self._vault.secrets.kv.v2.read_secret_version(
                self._path, mount_point=self._mount, raise_on_deleted_version=True
            )
            self._key = secret["data"]["data"][self._field]
        except (hvac.exceptions.VaultError, requests.RequestException, KeyError) as error:
            where = f"{self._mount}/{self._path}"
            if was_rejected:
                log.error(
                    "OpenRouter rejected the key, and reading %s from Vault failed: %r",
                    where,
                    error,
                )
            elif self._key:
                log.warning("failed to read %s from Vault, using the cached key: %r", where, error)
            elif isinstance(error, hvac.exceptions.InvalidPath | KeyError):
                cause = "it is being prepared, unless the customer has ended or was refused"
                raise BeingPrepared(f"no key in {where} yet: {cause}") from None
            else:
                raise
