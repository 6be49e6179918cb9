"""Authenticate httpx requests with the current key from Vault. Requires httpx and hvac.

vault = hvac.Client(url="https://vault.example.com:8200", token=...)
client = httpx.Client(auth=OpenRouterKey(vault, "secret", "apps/billing"))
openrouter = OpenRouter(api_key="", client=client)  # the official SDK
openai = OpenAI(api_key="unused", base_url="https://openrouter.ai/api/v1", http_client=client)

Give `openai` a plain httpx.Client, as above. Since version 3, its DefaultHttpxClient is based on
httpx2, which rejects this class.

In an async application, read Vault as sign_up.py does, because hvac would block the event loop.
"""

import time
from collections.abc import Generator

import httpx
import hvac
import requests


class BeingPrepared(Exception):
    """The secret has no key. Normally, rotator creates the first key within a minute.

    A customer who has ended, or whose sign-up was refused, has no key either. rotator's route
    /allowances tells these cases apart: see sign_up.py.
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

    def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response, None]:
        if time.monotonic() - self._read_at > self._cache_seconds or not self._key:
            self._read()
        request.headers["Authorization"] = f"Bearer {self._key}"
        response = yield request
        if response.status_code == 401:
            self._read()
            request.headers["Authorization"] = f"Bearer {self._key}"
            yield request

    def _read(self) -> None:
        self._read_at = time.monotonic()
        try:
            secret = self._vault.secrets.kv.v2.read_secret_version(
                self._path, mount_point=self._mount, raise_on_deleted_version=True
            )
            self._key = secret["data"]["data"][self._field]
        except (hvac.exceptions.VaultError, requests.RequestException, KeyError) as error:
            if self._key:
                return  # Vault is unavailable, so keep using the cached key
            if isinstance(error, hvac.exceptions.InvalidPath | KeyError):
                where = f"{self._mount}/{self._path}"
                cause = "it is being prepared, unless the customer has ended or was refused"
                raise BeingPrepared(f"no key in {where} yet: {cause}") from None
            raise
