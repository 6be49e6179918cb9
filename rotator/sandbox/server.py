"""The sandbox: a simulated OpenRouter and a simulated Vault on loopback ports."""

import asyncio
import socket
import threading
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import Any, Self

import uvicorn
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from rotator.sandbox.faults import CallLog, Fault, Faults, FaultyApi
from rotator.sandbox.openrouter import PREFIX, ApiError, OpenRouterAccount, openrouter_app
from rotator.sandbox.vault import SimulatedVault, VaultError, vault_app


def _utc_now() -> datetime:
    return datetime.now(UTC)


class _TransportPassingProtocol(H11Protocol):
    """uvicorn's HTTP protocol, extended to pass the transport so that a fault can close it."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Accept a connection, and bind its transport as the application's first argument."""
        super().connection_made(transport)
        self.app = partial(self.app, transport)


class Sandbox:
    """Context manager that serves a simulated OpenRouter account and Vault in a background thread.

    Args:
        openrouter_port, vault_port: the ports to listen on, or 0 for any free port.
        with_vault: if False, only OpenRouter is served, for use with a real Vault.
        now: the clock of both services. Set `account.now` or `vault.now` to simulate clock skew.
        seed: makes all keys, tokens and identifiers reproducible.
        management_key: the account's management key. By default, a new key is generated.
        organization_id: makes the account an organization. By default, the account is personal.

    Raises:
        OSError: a port is in use.
    """

    def __init__(
        self,
        *,
        openrouter_port: int = 0,
        vault_port: int = 0,
        with_vault: bool = True,
        now: Callable[[], datetime] = _utc_now,
        seed: int | None = None,
        management_key: str | None = None,
        organization_id: str | None = None,
    ) -> None:
        rng = None if seed is None else Random(seed)
        self.faults = Faults()
        self.calls = CallLog()
        self.account = OpenRouterAccount(now=now, rng=rng)
        self.account.organization_id = organization_id
        self.management_key = self.account.add_management_key(management_key)
        self.vault = SimulatedVault(now=now, rng=rng)
        self.vault_token = self.vault.add_token()
        shared: dict[str, Any] = {"faults": self.faults, "calls": self.calls}
        openrouter = openrouter_app(self.account)
        openrouter.routes.extend(self._control_routes())
        self._apis = [
            FaultyApi(
                "openrouter",
                openrouter,
                admit=self._admit,
                error=lambda status: ApiError(status, "Injected fault").body(),
                now=lambda: self.account.now(),  # noqa: PLW0108 - tests replace the clock
                **shared,
            )
        ]
        self._sockets = [_bind_loopback(openrouter_port)]
        if with_vault:
            self._apis.append(
                FaultyApi(
                    "vault",
                    vault_app(self.vault),
                    error=lambda status: VaultError(status, "injected fault").body(),
                    now=lambda: self.vault.now(),  # noqa: PLW0108 - tests replace the clock
                    **shared,
                )
            )
            try:
                self._sockets.append(_bind_loopback(vault_port))
            except OSError:
                self._sockets[0].close()
                raise
        self._ready = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True)

    @property
    def openrouter_url(self) -> str:
        """The base URL of the OpenRouter API, including `/api/v1`."""
        return f"http://127.0.0.1:{self._sockets[0].getsockname()[1]}{PREFIX}"

    @property
    def vault_url(self) -> str:
        """Address of the Vault API."""
        return f"http://127.0.0.1:{self._sockets[1].getsockname()[1]}"

    def __enter__(self) -> Self:
        self._thread.start()
        assert self._ready.wait(30)
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join()

    def _admit(self, request: Request) -> Response | None:
        """Count a request against OpenRouter's rate limits. Return the 429 response, if any."""
        authorization = request.headers.get("authorization")
        address = request.client.host if request.client else ""
        try:
            self.account.admit(request.method, request.url.path, authorization, address)
        except ApiError as error:
            return error.response()
        return None

    def _control_routes(self) -> list[Route]:
        """Return the routes with which tests in other processes list keys and inject faults."""

        async def keys(_: Request) -> Response:
            return JSONResponse(self.account.all_keys())

        async def faults(request: Request) -> Response:
            if request.method == "DELETE":
                self.faults.clear()
                return JSONResponse({})
            return JSONResponse({"id": self.faults.add(Fault(**await request.json()))})

        return [
            Route("/_sandbox/keys", keys),
            Route("/_sandbox/faults", faults, methods=["POST", "DELETE"]),
        ]

    async def _serve(self) -> None:
        """Serve both APIs until the context exits.

        This runs uvicorn's protocol without uvicorn's server, which takes 100 ms to notice a stop.
        """
        self._loop, self._stopping = asyncio.get_running_loop(), asyncio.Event()
        state = ServerState()
        servers = []
        for api, listener in zip(self._apis, self._sockets, strict=True):
            config = uvicorn.Config(
                api,
                interface="asgi3",
                lifespan="off",
                log_config=None,
                log_level="critical",
                access_log=False,
                proxy_headers=False,
                timeout_keep_alive=60,
            )
            config.load()
            protocol_factory = partial(
                _TransportPassingProtocol, config=config, server_state=state, app_state={}
            )
            servers.append(await self._loop.create_server(protocol_factory, sock=listener))
        self._ready.set()
        await self._stopping.wait()
        for server in servers:
            server.close()
        # A connection that was just accepted is registered a few event loop iterations later.
        for _ in range(10):
            for connection in list(state.connections):
                connection.transport.abort()
            await asyncio.sleep(0)


def _bind_loopback(port: int) -> socket.socket:
    """Return a socket that is bound to a loopback port. The event loop starts listening on it."""
    # asyncio sets TCP_NODELAY only if IPPROTO_TCP is explicit. Without it, a response takes 40 ms.
    listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind(("127.0.0.1", port))
    except OSError:
        listener.close()
        raise
    return listener
