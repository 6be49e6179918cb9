"""Compare idle runs among 10,000 unmanaged keys: with the previous release, and without monitoring.

python -m bench.unmanaged

Exits with 1 if this version or `warn_unmanaged_keys` adds requests or too much CPU time, or if more
than one notification is sent.
"""

import sys
import tempfile
import threading
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from statistics import median
from unittest.mock import patch

from bench.fleet import Fleet
from bench.release import MAX_RATIO, prepare_source, run_in_turns
from bench.servers import Servers
from rotator.sandbox.server import Sandbox
from tests.compatibility.history import PREVIOUS, unpack
from tests.support.paths import ROOT

KEYS = 10_000
RUNS = 7
MAX_SETTING_RATIO = 1.2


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

        def measure(source: Path, text: str) -> tuple[float, int]:
            config.write_text(text)
            with patch.object(sandbox.account, "admit", wraps=sandbox.account.admit) as admit:
                return fleet.run("run", "--once", source=source)[0], admit.call_count

        (releases := Path(folder) / "releases").mkdir()
        previous = prepare_source(unpack(PREVIOUS, releases))
        current = prepare_source(ROOT)
        # The first run sends the notification and stores the day's records, so it is not idle.
        measure(current, on)
        variants = ((current, on), (previous, on), (current, off))
        samples = run_in_turns([partial(measure, *variant) for variant in variants], RUNS)
    (seconds, requests), *baselines = (
        (median(cpu for cpu, _ in runs), max(count for _, count in runs)) for runs in samples
    )
    print(f"this version: {seconds:.2f} CPU seconds, {requests} requests to OpenRouter")
    is_above_limit = Receiver.count != 1
    limits = {"previous release": MAX_RATIO, "without the setting": MAX_SETTING_RATIO}
    for (label, limit), (base_seconds, base_requests) in zip(
        limits.items(), baselines, strict=True
    ):
        ratio = seconds / base_seconds
        print(
            f"{label}: {base_seconds:.2f} CPU seconds, {base_requests} requests; ratio {ratio:.2f}"
        )
        is_above_limit |= requests > base_requests or ratio > limit
    print(f"notifications: {Receiver.count}")
    if is_above_limit:
        sys.exit("above the limit")


if __name__ == "__main__":
    main()
