"""The manual's rolling restart loses no request with the real pm2."""

import os
import subprocess

import pytest

from tests.clients.harness import (
    SETTINGS,
    TARGET,
    check_recovery_from_leak,
    check_routine_rotations,
    isolated_environment,
    running,
)
from tests.clients.recipes import LIBRARIES, Program
from tests.support.docs.guides import blocks
from tests.support.docs.markdown import blocks as code_blocks
from tests.support.paths import EXECUTABLE
from tests.support.programs import find_program
from tests.support.servers.vault_server import free_port
from tests.support.stand import FIELD

SERVER = """
process.loadEnvFile();
const { BASE_URL, OPENROUTER_API_KEY, PORT } = process.env;
const server = require("node:http").createServer(async (_, response) => {
  const headers = { Authorization: `Bearer ${OPENROUTER_API_KEY}` };
  const upstream = await fetch(`${BASE_URL}/chat/completions`, { method: "POST", headers, body: "{}" });
  const { choices, error } = await upstream.json();
  setTimeout(() => response.end(error ? error.message : choices[0].message.content), 3000);
}).listen(PORT, "127.0.0.1");
"""
"""Reads its key once. Each response takes longer than pm2's default kill timeout."""

VISITORS = """
setInterval(async () => {
  const answer = await fetch("http://127.0.0.1:PORT")
    .then((response) => response.text())
    .catch((error) => String(error.cause));
  console.log(JSON.stringify({ answer }));
}, 200);
"""


@pytest.fixture
def port(embedded, tmp_path_factory):
    """The port of an application that was started and added with the manual's commands."""
    port = free_port()
    home = tmp_path_factory.mktemp("pm2")  # short, because pm2 creates its sockets there
    embedded.environment["HOME"] = str(home)  # or the hook would call the developer's own pm2
    embedded.write([], **SETTINGS)
    (home / ".env").write_text(f"{FIELD}={embedded.make_key()}\n")
    (shutdown,) = (block for block in code_blocks("js", "applications") if "SIGINT" in block)
    (home / "server.js").write_text(SERVER + shutdown)
    path = [find_program("node").parent, LIBRARIES / "node_modules/.bin", EXECUTABLE.parent]
    environment = {
        **isolated_environment(embedded),
        **embedded.environment,
        "PATH": os.pathsep.join([*map(str, path), os.environ["PATH"]]),
        "ROTATOR_CONFIG": str(embedded.path),
        "BASE_URL": embedded.sandbox.openrouter_url,
        "PORT": str(port),
    }

    def shell(script):
        subprocess.run(["sh", "-ec", f"exec >&2\n{script}"], cwd=home, env=environment, check=True)

    (commands,) = blocks("applications.md", "Restart without downtime")
    try:
        shell(f"{commands.strip()} --name {TARGET} --yes")
        shell('curl --silent --retry 30 --retry-delay 1 --retry-connrefused "127.0.0.1:$PORT"')
        yield port
    finally:
        shell("pm2 kill")


def test_a_reload_in_cluster_mode_loses_no_request(embedded, port):
    node = (find_program("node"), "--eval")
    visitors = Program("pm2 reload", node, VISITORS.replace("PORT", str(port)))

    with running(embedded, [visitors]) as clients:
        check_routine_rotations(embedded, clients)
        check_recovery_from_leak(embedded, clients)
