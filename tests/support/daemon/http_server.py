"""Start a daemon with its HTTP server, and send requests to it."""

import re
import urllib.error
import urllib.request

from tests.support.forkserver import Process
from tests.support.stand import Stand


def table(port: int = 0, more: str = "", host: str = "127.0.0.1") -> str:
    """Return the `[http]` table. With port 0, the daemon picks a free port and logs it."""
    return f'\n[http]\nlisten = "{host}:{port}"\n{more}\n'


def http_get(port: int, path: str) -> tuple[int, str]:
    """Return the status and body, or (0, "") if the connection fails."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=60) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except OSError:
        return 0, ""


def running(stand: Stand, prelude: str = "") -> tuple[Process, int]:
    """Start a daemon with an HTTP server, and return the process and its port."""
    process = stand.start("run", prelude=prelude)
    assert process.stderr is not None
    for line in iter(process.stderr.readline, ""):
        if '"serving HTTP"' in line:
            port = int(re.findall(r'"address":"[^"]*:(\d+)"', line)[0])
            assert http_get(port, "/healthz")[0] == 200
            return process, port
    raise AssertionError("it ended without serving")


def ended(process: Process) -> tuple[int, str]:
    process.terminate()
    _, err = process.communicate(timeout=240)
    return process.returncode, err
