"""Compare idle runs with and without `warn_unmanaged_keys`, among 10,000 unmanaged keys.

python -m bench.unmanaged

Exits with 1 if the setting adds requests, notifies more than once, or costs over 1.2 times the CPU.
"""

from __future__ import annotations

import sys
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from unittest.mock import patch

from bench.fleet import Fleet
from bench.servers import Servers
from rotator.sandbox.server import Sandbox

KEYS = 10_000
MAX_RATIO = 1.2


class Receiver(BaseHTTPRequestHandler):
    """Counts notifications."""

    count = 0

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        Receiver.count += 1
        self.send_response(200)
        self.end_headers()


def main() -> None:
    receiver = HTTPServer(("127.0.0.1", 0), Receiver)
    threading.Thread(target=receiver.serve_forever, daemon=True).start()
    with Sandbox(with_vault=False) as sandbox, tempfile.TemporaryDirectory() as folder:
        services = Servers(Path(folder), sandbox.openrouter_url, sandbox.management_key, "", "")
        fleet = Fleet(sandbox, services, services.configure((), embedded=True))
        url, config = Path(folder) / "url", Path(fleet.command[-1])
        url.touch(0o600)
        url.write_text(f"json://127.0.0.1:{receiver.server_port}/")
        off = f'{config.read_text()}\n[notify]\nto = [{{ file = "{url}" }}]\n'
        on = off.replace("[openrouter]\n", "[openrouter]\nwarn_unmanaged_keys = true\n")
        for number in range(KEYS):  # All have spent something, and every tenth is near its limit.
            settings = {"name": f"key {number}", "limit": 0.001}
            key = sandbox.account.create_key(f"Bearer {sandbox.management_key}", settings)
            sandbox.account.spend(key["data"]["hash"], 0.0001 if number % 10 else 0.0008)

        def measure(text: str) -> tuple[float, int]:
            config.write_text(text)
            with patch.object(sandbox.account, "admit", wraps=sandbox.account.admit) as admit:
                return fleet.run("run", "--once")[0], admit.call_count

        measure(on)  # The first run sends the notification, and is not idle.
        runs = [measure(text) for text in (off, on, off, on)]
    (seconds_off, requests_off), (seconds_on, requests_on) = min(runs[::2]), min(runs[1::2])
    print(f"requests to OpenRouter: {requests_off} without the setting, {requests_on} with it")
    print(f"notifications: {Receiver.count}; ratio of CPU time: {seconds_on / seconds_off:.2f}")
    if requests_on > requests_off or Receiver.count != 1 or seconds_on > seconds_off * MAX_RATIO:
        sys.exit("above the limit")


if __name__ == "__main__":
    main()
