"""The sign-up example, running against a stand."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

import pytest
import uvicorn

from tests.support.docs.examples import example

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/customer-keys/{member}"
policy = "standard"
max_limit = 500
key = { limit = 7 }
"""

PLANS = """
[group.plan.free]
limit = 7
[group.plan.pro]
limit = 50
limit_reset = "monthly"
"""


@contextmanager
def shop(**environment: str) -> Iterator[tuple[ModuleType, str]]:
    """Run the shop in this process, and yield its module and its URL.

    By default, its `ROTATOR_URL` is a socket that never responds.
    """
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        socket.create_server(("127.0.0.1", 0)) as listener,
        pytest.MonkeyPatch.context() as patched,
    ):
        patched.setenv("ROTATOR_URL", f"http://127.0.0.1:{silent.getsockname()[1]}")
        for name, value in environment.items():
            patched.setenv(name, value)
        module = example("sign_up")
        if "ROTATOR_URL" not in environment:  # Nothing will respond, so do not wait for long.
            module.rotator.timeout = module.APPLY_TIMEOUT = 0.05
        server = uvicorn.Server(uvicorn.Config(module.app, log_config=None, lifespan="off"))

        async def serve() -> None:
            await server.serve([listener])
            for client in (module.vault, module.rotator, module.openrouter):
                await client.aclose()

        thread = threading.Thread(target=lambda: asyncio.run(serve()))
        thread.start()
        try:
            yield module, f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join()
