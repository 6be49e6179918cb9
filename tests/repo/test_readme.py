"""The README's commands run against the sandbox, or are excerpts of guides that other tests run."""

import json
import re
import shlex
import subprocess
import tomllib
from datetime import timedelta

import pytest

from rotator.adapters.clock import SystemClock
from tests.support.docs.guides import blocks
from tests.support.docs.readme import abridge_event
from tests.support.paths import ROOT
from tests.support.stand import Stand, eventually

README = (ROOT / "README.md").read_text(encoding="utf-8")

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/customer-keys/{member}"
policy = "standard"
key = { limit = 5.0, limit_reset = "monthly" }
"""


def split_commands(script: str) -> list[list[str]]:
    return [shlex.split(line, comments=True) for line in script.splitlines()]


def test_the_readme_shows_the_commands_of_the_quickstart() -> None:
    install, add, selftest, schedule, _ = blocks("quickstart.md")
    assert blocks("../README.md", "On one machine") == [add + selftest + schedule]
    assert split_commands(blocks("../README.md")[0]) == split_commands(f"{install}make demo")


def test_the_daemon_rotates_a_key_in_vault_and_writes_the_event_that_is_shown(
    stand: Stand, monkeypatch
) -> None:
    script = "".join(blocks("../README.md", "As a daemon with Vault"))
    enable, init, selftest, run, kill, once = split_commands(script)
    quickstart = split_commands("".join(blocks("quickstart.md")))
    assert selftest in quickstart
    assert enable in split_commands("".join(blocks("vault.md", "Set up rotation")))
    monkeypatch.chdir(stand.folder)
    stand.path.unlink()
    stand.put(stand.make_key())
    stand.environment = {
        "HOME": str(stand.folder),
        "OPENROUTER_MANAGEMENT_KEY": stand.sandbox.management_key,
        "VAULT_ADDR": stand.sandbox.vault_url,
        "VAULT_TOKEN": stand.sandbox.vault_token,
    }
    result = stand.call(*init[1:], "--yes", "--base-url", stand.sandbox.openrouter_url)
    assert result.exit_code == 0, result.output
    (policy,) = re.findall(r"```toml\n(.*?)```", README, re.DOTALL)
    assert tomllib.loads(policy)["policy"] == tomllib.loads(stand.path.read_text())["policy"]

    first = stand.served()
    daemon = stand.start(*run[1:])
    eventually(
        lambda: '"resync"' in stand.audit.read_text() if stand.audit.exists() else False,
        "the start",
    )
    started = next(line for line in daemon.stderr if '"holder"' in line)
    pid = str(json.loads(started)["pid"])
    assert int(pid) == daemon.pid
    subprocess.run(["sh", "-c", shlex.join(kill).replace("PID", pid)], check=True)
    eventually(lambda: stand.served() != first, "the rotation")
    daemon.terminate()
    daemon.communicate(timeout=60)

    assert stand.config().http is None
    assert "add the line `[http]` at the end" in README
    stand.path.write_text(f"{stand.path.read_text()}[http]\n")
    assert stand.config().http is not None

    second = stand.served()
    assert stand.call(*once[1:]).exit_code == 0
    assert stand.served() != second

    (sample,) = re.findall(r"```json\n(.*?)```", README, re.DOTALL)
    shown = json.loads(sample)
    *_, event = (event for event in stand.events() if event["event"] == shown["event"])
    assert list(abridge_event(event)) == list(shown)
    assert all(event[name] == shown[name] for name in ("phase", "reason", "result"))


@pytest.mark.usefixtures("fixed_date")
def test_the_command_of_each_use_has_its_result(stand: Stand, monkeypatch) -> None:
    monkeypatch.setattr(SystemClock, "now", lambda _: stand.times())
    commands = re.findall(r"^\|.*?\| `rotator ([^`]+)` \|", README, re.MULTILINE)
    old_keys, add_customer, by_model = map(shlex.split, commands)
    stand.write([], more=GROUP)
    assert stand.call(*add_customer).exit_code == 0
    ((key_hash, key),) = stand.issued().items()
    assert key["limit"] == 5.0
    stand.sandbox.account.spend(key_hash, 1.25, model="a/large")
    stand.times.shift += timedelta(days=1)
    assert re.search(r"a/large +\$1\.25", stand.call(*by_model).stdout)
    assert stand.call(*old_keys).exit_code == 0
    stand.times.shift += timedelta(days=90)
    assert key_hash[:12] in stand.call(*old_keys).stdout
