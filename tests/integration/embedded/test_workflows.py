"""Every workflow works on the embedded store, also if the store or the clock fails."""

import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from rotator.cli.commands import uninstall
from tests.integration.embedded.harness import set_local_clock
from tests.support.docs.guides import blocks
from tests.support.paths import ROOT

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/apps/customers/{member}"
policy = "standard"
key = { limit = 20, limit_reset = "monthly" }
max_limit = 500
"""

SHORT_DRAIN = """
every = "30d"
grace = "1d"
drain = { quiet_for = "10ms", deadline = "10ms", then = "disable" }
"""

WITH_FILE_SIZE_LIMIT = """
import resource, runpy
resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
runpy.run_module("rotator", run_name="__main__")
"""


def run(stand, *arguments, code=0):
    """Run a command, check that it does not mention Vault, and return its output on one line."""
    result = stand.call(*arguments)
    assert result.exit_code == code, result.output
    assert "vault" not in result.output.lower()
    return " ".join(result.output.split())


def test_all_commands_work(embedded):
    embedded.write(more=GROUP)
    customers = embedded.folder / "customers.csv"
    customers.write_text("member,limit\nbeta,30\n")
    run(embedded, "plan")
    run(embedded, "run", "--once")
    assert str(embedded.file()) in run(embedded, "rotate", "billing-api")
    assert f"file {embedded.file()}" in run(embedded, "status", "billing-api")
    run(embedded, "rollback", "billing-api")
    compromised = embedded.value()
    run(embedded, "rotate", "billing-api", "--compromised")
    leaked = embedded.value()
    result = embedded.run("leaked", "--yes", given=leaked)
    assert (result.returncode, "vault" in (result.stdout + result.stderr).lower()) == (0, False)
    assert not embedded.works(compromised)
    assert not embedded.works(leaked)

    added = run(embedded, "customer", "add", "acme")
    assert str(embedded.file("customers/acme")) in added
    run(embedded, "customer", "set", "acme", "--limit", "40")
    assert embedded.issued()[embedded.served("customers/acme")]["limit"] == 40
    assert str(embedded.file("customers/acme")) in run(embedded, "rotate", "customers/acme")
    run(embedded, "customer", "suspend", "acme")
    assert not embedded.works(embedded.value("customers/acme"))
    run(embedded, "customer", "import", str(customers))
    run(embedded, "run", "--once")
    assert embedded.issued()[embedded.served("customers/beta")]["limit"] == 30
    for command in ("customer list", "spend", "keys"):
        assert "beta" in run(embedded, *command.split())
    assert "first key" in run(embedded, "history", "customers/beta")
    for command in ("hold billing-api --why test", "release billing-api", "audit verify", "check"):
        run(embedded, *command.split())

    embedded.file().write_text("OPENROUTER_API_KEY=two words\n")
    overwrite = run(embedded, "rotate", "billing-api", "--overwrite-foreign", "--yes")
    assert f"copy {embedded.file()} first" in overwrite
    embedded.file().write_text("# no key\n")
    run(embedded, "plan")
    run(embedded, "run", "--once")

    files = {file: file.read_text() for file in embedded.store.rglob("*.env")}
    assert len(files) == 3
    assert f"Keep {embedded.store} " in run(embedded, "uninstall", "--yes")
    assert {file: file.read_text() for file in files} == files
    assert embedded.works(embedded.value())


def test_uninstall_does_not_suggest_removing_the_store(embedded, monkeypatch):
    monkeypatch.setattr(uninstall, "DEFAULT_CONFIG_PATH", embedded.path)
    monkeypatch.setattr(uninstall, "_SYSTEMD_UNIT", embedded.path)
    monkeypatch.setattr(uninstall, "_HOST_DIRECTORIES", ("/opt/rotator", str(embedded.folder)))
    assert "  rm -rf /opt/rotator\n" in embedded.call("uninstall", "--yes").output


def test_uninstall_says_that_the_database_still_contains_keys(embedded):
    run(embedded, "run", "--once")
    output = run(embedded, "uninstall", "--yes")
    assert "API keys" in output.partition(f"{embedded.store}/rotator.db")[2]


@pytest.mark.parametrize(
    ("options", "subject"), [((), "a policy"), (("--sign-up", "customers"), "a sign-up token")]
)
def test_a_policy_is_not_available(embedded, options, subject):
    embedded.write(more=GROUP)
    result = embedded.call("vault-policy", *options)
    assert (result.exit_code, result.stdout) == (2, "")
    assert f"{subject} needs Vault" in result.stderr


def test_a_fast_local_clock_does_not_shorten_a_grace_period(embedded, monkeypatch):
    embedded.write(policy=SHORT_DRAIN)
    run(embedded, "run", "--once")
    old = embedded.value()
    run(embedded, "rotate", "billing-api")
    for days in (2, 3):
        set_local_clock(monkeypatch, timedelta(days=days))
        run(embedded, "run", "--once")
    assert embedded.works(old)
    for days in (3, 4):
        embedded.times.shift = timedelta(days=days)
        set_local_clock(monkeypatch, embedded.times.shift)
        run(embedded, "run", "--once")
    assert not embedded.works(old)


def test_a_slow_local_clock_does_not_shorten_a_grace_period(embedded, monkeypatch):
    embedded.write(policy=SHORT_DRAIN)
    run(embedded, "run", "--once")
    set_local_clock(monkeypatch, timedelta(days=-3))
    run(embedded, "rotate", "billing-api")
    set_local_clock(monkeypatch, timedelta())
    (old,) = embedded.document("status")["targets"][0]["retiring"]
    assert datetime.fromisoformat(old["until"]) > datetime.now(UTC) + timedelta(hours=23)


def test_a_leaked_key_is_stopped_although_the_database_is_locked(embedded):
    run(embedded, "run", "--once")
    embedded.write(timeout="300ms")
    key = embedded.value()
    with closing(sqlite3.connect(embedded.store / "rotator.db")) as stuck:
        stuck.execute("BEGIN IMMEDIATE")
        message = run(embedded, "rotate", "billing-api", "--compromised", code=1)
        assert "run `rotator leaked`" in message
        assert "locked by another process" in message
        assert "waiting" not in message
        result = embedded.run("leaked", "--yes", given=key)
        assert not embedded.works(key), result.stderr
        assert "vault" not in result.stderr.lower()
    run(embedded, "rotate", "billing-api")
    assert embedded.works(embedded.value())


@pytest.mark.slow
def test_a_disk_that_rejects_writes_loses_no_key(embedded):
    embedded.write(audit="-")
    run(embedded, "run", "--once")
    key = embedded.value()
    process = embedded.start(
        "rotate", "billing-api", python=WITH_FILE_SIZE_LIMIT, PYTHONPATH=str(ROOT)
    )
    _, message = process.communicate(timeout=240)
    assert (process.returncode, "not full" in message) == (1, True), message
    assert (embedded.value(), embedded.works(key)) == (key, True)
    run(embedded, "rotate", "billing-api")


@pytest.mark.slow
@pytest.mark.parametrize("has_backup", [True, pytest.param(False, marks=pytest.mark.full)])
@pytest.mark.usefixtures("fixed_date")  # On some dates, the customer's rotation would become due.
def test_the_commands_in_the_manual_recover_a_damaged_database(embedded, monkeypatch, has_backup):
    edit, share, _ = blocks("embedded-store.md")
    back_up, _, restore, _, move_aside, *_, adopt = blocks("backup.md")
    monkeypatch.chdir(embedded.folder)
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "STORE": str(embedded.store),
        "APP_GROUP": str(os.getegid()),
    }

    def follow(block):
        script, *commands = re.split(r"(?m)^rotator ", block)
        subprocess.run(["sh", "-ec", script], env=environment, cwd=embedded.folder, check=True)
        for command in commands:
            run(embedded, *command.split())

    embedded.write([], more=f'{GROUP}[[target]]\nname = "billing"\nsecret = "secret/billing"\n')
    run(embedded, "run", "--once")
    follow(edit)
    follow(share)
    follow(back_up)
    run(embedded, "rotate", "billing")
    run(embedded, "customer", "add", "acme")
    files = {file: file.read_text() for file in embedded.store.rglob("*.env")}
    assert "# used for invoices" in files[embedded.store / "secret" / "billing.env"]

    with (embedded.store / "rotator.db").open("r+b") as database:
        database.seek(4096)
        database.write(b"damaged" * 4096)
    for command in ("check", "run --once"):
        assert re.search(r"is damaged.*adopt --all", run(embedded, *command.split(), code=1))
    if has_backup:
        assert "customers/acme" in run(embedded, *restore.split()[1:], "--yes", code=3)
    else:
        follow(move_aside)
        follow(adopt)
    for days in (2, 4):  # Long enough for rotator to disable a key that it takes for an old one.
        embedded.times.shift = timedelta(days=days)
        set_local_clock(monkeypatch, embedded.times.offset + embedded.times.shift)
        run(embedded, "run", "--once")
    run(embedded, "customer", "add", "acme")
    assert {file: file.read_text() for file in files} == files
    assert all(embedded.works(key) for key in re.findall(r"sk-or-v1-\w+", "".join(files.values())))
    run(embedded, "check")
