"""The daemon and its hooks on the embedded store."""

import json
from urllib.request import urlopen

from tests.support.stand import eventually


def start_daemon(stand):
    """Return a running daemon, its URL, and what it has logged so far."""
    stand.write(more='[http]\nlisten = "127.0.0.1:0"\n')
    process, log = stand.start("run"), []
    for line in iter(process.stderr.readline, ""):
        log.append(json.loads(line))
        if "address" in log[-1]:
            return process, f"http://{log[-1]['address']}", json.dumps(log)
    raise AssertionError(f"the daemon exited: {log}")


def fetch(url):
    with urlopen(url, timeout=60) as response:
        return response.read().decode()


def test_the_daemon_serves_a_key_the_page_and_metrics(embedded):
    embedded.store.mkdir()
    embedded.store.chmod(0o755)
    process, url, log = start_daemon(embedded)
    eventually(lambda: "The only target is healthy" in fetch(url), "the first key")
    assert not embedded.issued()[embedded.served()]["disabled"]
    metrics = fetch(f"{url}/metrics")
    assert "rotator_ready 1.0" in metrics
    page = fetch(url)
    process.terminate()
    log += process.communicate(timeout=60)[1]
    assert process.returncode == 0
    assert log.count("chmod o-rw") == 1
    assert "vault" not in (log + page + metrics).lower()


def test_a_hook_is_told_the_file(embedded):
    copy = embedded.folder / "copy.env"
    command = json.dumps(["sh", "-c", f'cp "$ROTATOR_FILE" {copy}'])
    embedded.write(more=f'[[hook]]\non = "published"\ncall = {command}\n')
    assert embedded.call("run", "--once").exit_code == 0
    assert copy.read_text() == embedded.file().read_text()
