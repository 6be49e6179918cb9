"""The sign-up example, running against a stand."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

import httpx
import pytest
import uvicorn

from tests.support.daemon.http_server import table
from tests.support.docs.examples import example
from tests.support.stand import eventually

SECRETS = {"API_TOKEN": "a-made-up-token-of-sufficient-length", "HOOK_SECRET": "shared"}
"""The environment variables that the daemon and the shop share."""

API = table(more='api = { token = { env = "API_TOKEN" }, groups = ["customers"] }')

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

    Its `ROTATOR_URL` is a socket that never responds, until you call `connect`. By default, so is
    its `OPENROUTER_URL`.
    """
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        socket.create_server(("127.0.0.1", 0)) as listener,
        pytest.MonkeyPatch.context() as patched,
    ):
        urls = dict.fromkeys(("ROTATOR_URL", "OPENROUTER_URL"), url_of(silent))
        for name, value in (urls | SECRETS | environment).items():
            patched.setenv(name, value)
        module = example("sign_up")
        module.READ_TIMEOUT = module.WRITE_TIMEOUT = 0.05  # Nothing will respond.
        server = uvicorn.Server(uvicorn.Config(module.app, log_config=None, lifespan="off"))

        async def serve() -> None:
            await server.serve([listener])
            for client in (module.rotator, module.openrouter):
                await client.aclose()

        thread = threading.Thread(target=lambda: asyncio.run(serve()))
        thread.start()
        try:
            yield module, url_of(listener)
        finally:
            server.should_exit = True
            thread.join()


def url_of(listener: socket.socket) -> str:
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def connect(module: ModuleType, port: int) -> None:
    """Point the shop at a daemon, and wait until that daemon has read the customer list."""
    module.rotator.base_url = module.rotator.base_url.copy_with(port=port)
    module.READ_TIMEOUT = module.WRITE_TIMEOUT = 60
    url = module.rotator.base_url.join("customers")
    eventually(
        lambda: httpx.get(url, headers=module.rotator.headers, timeout=60).is_success, "it is ready"
    )
