"""A load-balancing TCP proxy whose connections can be cut, reset or stalled at any time."""

import asyncio
import contextlib
import random
import socket
import struct
import threading
from collections.abc import Callable
from enum import StrEnum
from typing import Self

CHUNK = 65536


class LinkState(StrEnum):
    """The state of a `TcpProxy`."""

    OPEN = "open"
    CUT = "cut"
    """Open connections are closed, and new connections are closed immediately."""
    RESET = "reset"
    """Like `CUT`, but with a TCP reset."""
    STALLED = "stalled"
    """No data is forwarded. Data that is sent meanwhile arrives when the link is open again."""


class TcpProxy:
    """A TCP proxy on a free loopback port. Use it as a context manager.

    Args:
        servers: returns the host and port of each server that currently accepts requests, like the
            health checks of a load balancer.
        seed: the seed for the random choice of a server.
    """

    def __init__(self, servers: Callable[[], list[tuple[str, int]]], seed: int = 0) -> None:
        self._servers = servers
        self._random = random.Random(seed)
        self._state = LinkState.OPEN
        self._writers: set[asyncio.StreamWriter] = set()
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=128)
        self._loop = asyncio.new_event_loop()
        self._not_stalled = asyncio.Event()
        self._not_stalled.set()
        self._thread = threading.Thread(
            target=self._loop.run_forever, name="tcp-proxy", daemon=True
        )

    @property
    def url(self) -> str:
        """The base URL that reaches the servers through this proxy."""
        return f"http://127.0.0.1:{self._listener.getsockname()[1]}"

    def set(self, state: LinkState) -> None:
        """Change the state of the link. This is safe to call from any thread."""
        self._loop.call_soon_threadsafe(self._set, state)

    def _set(self, state: LinkState) -> None:
        self._state = state
        if state is LinkState.STALLED:
            self._not_stalled.clear()
        else:
            self._not_stalled.set()
        if state in (LinkState.CUT, LinkState.RESET):
            for writer in list(self._writers):
                self._abort(writer)

    def _abort(self, writer: asyncio.StreamWriter) -> None:
        if self._state is LinkState.RESET:
            with contextlib.suppress(OSError):
                raw = writer.get_extra_info("socket")
                raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        upstream: asyncio.StreamWriter | None = None
        try:
            if self._state in (LinkState.CUT, LinkState.RESET):
                return
            connection = await self._connect()
            if connection is None:
                return
            upstream_reader, upstream = connection
            self._writers.add(upstream)
            async with asyncio.TaskGroup() as both:
                both.create_task(self._pump(reader, upstream))
                both.create_task(self._pump(upstream_reader, writer))
        except* OSError, asyncio.IncompleteReadError:
            pass
        finally:
            for side in (writer, upstream):
                if side is not None:
                    self._writers.discard(side)
                    self._abort(side)

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter] | None:
        servers = self._servers()
        self._random.shuffle(servers)
        for host, port in servers:
            with contextlib.suppress(OSError):
                return await asyncio.open_connection(host, port)
        return None

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward bytes until the sender closes its side, and then close the other side."""
        while data := await reader.read(CHUNK):
            await self._not_stalled.wait()
            writer.write(data)
            await writer.drain()
        await self._not_stalled.wait()
        writer.close()

    def __enter__(self) -> Self:
        self._thread.start()
        started = asyncio.run_coroutine_threadsafe(
            asyncio.start_server(self._serve, sock=self._listener), self._loop
        )
        self._server = started.result(10)
        return self

    def __exit__(self, *_: object) -> None:
        async def stop() -> None:
            self._server.close()
            self._not_stalled.set()
            for writer in list(self._writers):
                writer.transport.abort()
            for _ in range(10):  # let each connection's task notice the abort
                await asyncio.sleep(0)

        asyncio.run_coroutine_threadsafe(stop(), self._loop).result(10)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
