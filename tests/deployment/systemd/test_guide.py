"""The systemd and delivery guides: every command runs, and does what the guide says.

Both tests are in one file, so that they run on the same worker and share its booted machine.
"""

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest

from tests.deployment.systemd.conftest import GUIDE, SystemdHost, vault_blocks
from tests.support.docs import markdown
from tests.support.docs.guides import blocks, suggested_command
from tests.support.notifications import Receiver
from tests.support.paths import ROOT
from tests.support.programs import find_program
from tests.support.servers.vault_server import free_port
from tests.support.stand import eventually

INSTALLED = (
    "/opt/rotator",
    "/etc/credstore.encrypted",
    "/etc/systemd/system/rotator.service",
    "/etc/systemd/system/rotator-rotate@.service",
    "/etc/systemd/system/rotator-once.service",
    "/etc/systemd/system/rotator-once.timer",
    "/etc/logrotate.d/rotator",
    "/usr/local/sbin/rotator",
)


DELIVERY = "delivery.md"
KEY_FILE = "/var/lib/rotator/secret/billing.env"

APPLICATION = """\
#!/usr/bin/python3
import hashlib, http.client, os, time
key = os.environ["OPENROUTER_API_KEY"]
while True:
    connection = http.client.HTTPConnection("ADDRESS")
    headers = {"Authorization": f"Bearer {key}"}
    connection.request("POST", "/api/v1/chat/completions", '{"model": "x", "messages": []}', headers)
    print(connection.getresponse().status, hashlib.sha256(key.encode()).hexdigest(), flush=True)
    time.sleep(0.05)
"""

APPLICATION_UNIT = """\
[Service]
ExecStart=/opt/billing/serve
EnvironmentFile=/srv/billing/.env
DynamicUser=yes
"""

FAKE_PROGRAMS = {
    "gh": 'echo "$* with $GH_TOKEN: $(cat)" > /var/lib/rotator/gh-call',
    "docker": """[ "$2" != ps ] || exec echo billing
echo "$* with $(cat $(grep env_file compose.yaml | cut -d: -f2))" > /run/docker-call""",
}


def key_hash(key: str) -> str:
    return sha256(key.encode()).hexdigest()


def output_of(host: SystemdHost, text: str) -> str:
    """Return the output of the block that contains a text."""
    return next(written for block, written in host.outputs.items() if text in block)


@contextmanager
def run_prometheus(rules: str, daemon_address: str, folder: Path) -> Iterator[int]:
    """Yield the port of a Prometheus server with the manual's configuration, once it has scraped."""
    (config,) = markdown.blocks("yaml", "monitoring")
    config = config.replace("127.0.0.1:9464", daemon_address) + "global: {scrape_interval: 5s}"
    (folder / "prometheus.yml").write_text(config)
    (folder / "rotator-rules.yaml").write_text(rules)
    port = free_port()
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data"]
    command = [find_program("prometheus"), *options, f"--web.listen-address=127.0.0.1:{port}"]
    with subprocess.Popen(command, cwd=folder, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert any("Server is ready" in line for line in server.stderr)
            url = f"http://127.0.0.1:{port}/api/v1/query?query=up>0"
            eventually(
                lambda: "rotator" in httpx.get(url, trust_env=False, timeout=30).text, "a scrape"
            )
            yield port
        finally:
            server.kill()


def set_up_monitoring_and_pass_the_checklist(
    host: SystemdHost, receiver: Receiver, folder: Path
) -> None:
    machine = host.machine
    machine.run_block(f"echo {receiver.url} > notify-url")
    host.follow(host.remaining_blocks, until="[http]")
    address = f"127.0.0.1:{free_port()}"
    machine.run_block(f"""echo 'listen = "{address}"' >> /etc/rotator/config.toml""")
    host.follow(host.remaining_blocks, until="systemctl restart")

    checklist = "".join(blocks("index.md", "Production checklist"))
    with run_prometheus(machine.run_block("rotator generate alerts"), address, folder) as port:
        for command in checklist.replace(":9090", f":{port}").splitlines():
            if "rotator status" in command:
                assert machine.run("bash", "-c", command, check=False).returncode == 1
                host.sandbox.account.spend(key_hash(host.wait_for_key("billing")), 0.01)
            machine.run_block(f"{command} || exit")
    assert len(receiver.messages) == 1


def test_following_the_guide_installs_a_service_that_rotates_and_then_removes_it(
    installed: SystemdHost, receiver: Receiver, tmp_path: Path
) -> None:
    host, machine = installed, installed.machine
    assert "rotator, version" in output_of(host, "rotator --version")
    assert "billing-api" in output_of(host, "rotator plan")
    assert "active (running)" in output_of(host, "systemctl status --no-pager")
    first = host.wait_for_key("billing")
    assert host.sandbox.account.works(key_hash(first)), "the key from the quickstart"
    machine.run("tar", "-cPf", "/opt/kept.tar", "/etc/rotator", *INSTALLED)
    set_up_monitoring_and_pass_the_checklist(host, receiver, tmp_path)
    rehearsed = host.wait_for_key("billing", other_than=first)
    host.follow(host.remaining_blocks, until="rotator status")
    second = host.wait_for_key("billing", other_than=rehearsed)
    assert host.sandbox.account.works(key_hash(second))
    assert "billing-api" in output_of(host, "rotator status")
    known = machine.run("rotator", "status", "--json").stdout
    assert key_hash(first) in known, "the quickstart's key is not forgotten"
    host.follow(host.remaining_blocks, until="systemctl reload")
    host.follow(host.remaining_blocks, until="systemctl restart")
    assert machine.property("ActiveState") == "active"
    host.follow(host.remaining_blocks, until="systemctl disable")
    (preview,) = blocks("uninstall.md", "Preview the removal")
    machine.run_block("rotator vault-policy | vault policy write rotator -")
    allow = suggested_command(machine.run("bash", "-c", preview, check=False).stdout)
    assert "billing-api" in machine.run_block(f"{allow}\n{preview}")
    rest = machine.run_block("rotator uninstall --yes").partition("To remove the rest, run:\n")[2]
    assert "vault delete auth/approle/role/rotator\n" in rest
    machine.run_block("\n".join(line for line in rest.splitlines() if "vault " not in line))
    assert machine.run("ls", "-d", *INSTALLED, check=False).stdout.count("No such file") == 7
    assert machine.property("LoadState") == "not-found"
    assert host.value("billing") is not None
    assert next(host.remaining_blocks, None) is None
    assert set(host.outputs) == set(vault_blocks()), "no command was left out"
    machine.run("tar", "-xPf", "/opt/kept.tar")  # restore the installation for other tests
    host.allow_everything()
    machine.systemctl("daemon-reload")
    eventually(lambda: machine.property("LoadState") == "loaded", "it is there again")


@pytest.fixture
def program_only(host: SystemdHost) -> Iterator[SystemdHost]:
    """The machine with only /opt/rotator installed. The other files are restored afterwards."""
    machine = host.machine
    configured = ("/etc/rotator", *INSTALLED[1:])
    state = ("/var/lib/rotator", "/var/lib/private/rotator", "/var/log/private/rotator")
    machine.run("tar", "-cPf", "/opt/configured.tar", *configured)
    machine.run("rm", "-rf", *configured, *state)
    yield host
    units = ("billing-restart.path", "billing.service", "rotator.service")
    machine.systemctl("stop", *units, check=False)
    machine.run("rm", "-rf", *configured, *state)
    machine.run("tar", "-xPf", "/opt/configured.tar")


def test_from_an_env_file_to_the_service_and_rotations_without_a_rejected_call(
    program_only: SystemdHost,
) -> None:
    machine, sandbox = program_only.machine, program_only.sandbox

    def follow(page: str, *sections: str) -> None:
        for section in sections:
            assert blocks(page, section), section
            for block in blocks(page, section):
                machine.run_block(block)

    def install_script(path: str, text: str) -> None:
        machine.write(path, text)
        machine.run("chmod", "755", path)

    def served_key() -> str:
        return machine.read(KEY_FILE).strip().removeprefix("OPENROUTER_API_KEY=")

    def wait_for_call_with(key: str) -> None:
        call = f"200 {key_hash(key)}"
        eventually(lambda: call in machine.journal("billing.service"), "the key is in use", 60)

    # An unprivileged application runs with a key from its .env file.
    first = sandbox.account.create_key(f"Bearer {sandbox.management_key}", {"name": "mine"})["key"]
    machine.run("mkdir", "-p", "/opt/billing", "/srv/billing")
    machine.write("/srv/billing/.env", f"OPENROUTER_API_KEY={first}\n")
    address = urlsplit(sandbox.openrouter_url).netloc
    install_script("/opt/billing/serve", APPLICATION.replace("ADDRESS", address))
    machine.write("/etc/systemd/system/billing.service", APPLICATION_UNIT)
    machine.systemctl("start", "billing.service")
    wait_for_call_with(first)

    machine.run_block(
        f"unset VAULT_ADDR VAULT_TOKEN; rm config.toml\n"
        f"export OPENROUTER_MANAGEMENT_KEY={sandbox.management_key}\n"
        'echo "$OPENROUTER_MANAGEMENT_KEY" > management-key\n'
        f"/opt/rotator/bin/rotator init --yes --base-url {sandbox.openrouter_url} "
        "--store /root/store /srv/billing/.env"
    )
    follow(
        GUIDE,
        "Move the embedded store",
        "Install the configuration and the units",
        "Store the credentials",
        "Start the service",
    )
    follow(DELIVERY, "Give an application its key")
    assert served_key() == first
    machine.write("/srv/billing/.env", "")

    # The path unit restarts the application, so that the old key can be revoked.
    machine.run_block(blocks(DELIVERY)[0])
    follow(DELIVERY, "Restart a service")
    assert served_key() != first
    wait_for_call_with(served_key())
    machine.run("rotator", "retire", "billing")
    assert not sandbox.account.works(key_hash(first))

    # An unprivileged user cannot open the file, but systemd can pass it as a credential.
    as_user = ("systemd-run", "--quiet", "--pipe", "--wait", "--property=DynamicUser=yes")
    assert "Permission denied" in machine.run(*as_user, "cat", KEY_FILE, check=False).stdout
    guide = (ROOT / "docs" / DELIVERY).read_text(encoding="utf-8")
    (setting,) = re.findall(r"^LoadCredential=.*", guide, re.MULTILINE)
    read = ("sh", "-c", "cd $CREDENTIALS_DIRECTORY && cat openrouter.env")
    assert served_key() in machine.run(*as_user, f"--property={setting}", *read).stdout

    # Root rotates without the wrapper, and leaves only files that belong to the service.
    machine.systemctl("stop", "rotator.service")
    machine.run_block(
        "export CREDENTIALS_DIRECTORY=$(mktemp -d)\n"
        f"echo {sandbox.management_key} > $CREDENTIALS_DIRECTORY/rotator.management-key\n"
        "/opt/rotator/bin/rotator rotate billing"
    )
    assert machine.run("find", "/var/lib/rotator/", "/var/log/rotator/", "-uid", "0").stdout == ""
    machine.systemctl("start", "rotator.service")
    wait_for_call_with(served_key())

    # One more rotation reaches Compose and GitHub.
    for name, script in FAKE_PROGRAMS.items():
        install_script(f"/usr/local/sbin/{name}", f"#!/bin/sh\n{script}\n")
    machine.run_block(
        "cp rotator-examples/delivery/compose/compose.yaml /opt/billing/; echo T > github-token"
    )
    page = (ROOT / "docs" / DELIVERY).read_text(encoding="utf-8")
    (hook,) = re.findall(r"^```toml\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)
    machine.write("/etc/rotator/config.toml", machine.read("/etc/rotator/config.toml") + hook)
    follow(DELIVERY, "Recreate Docker Compose containers", "Copy the key to a CI or hosting secret")
    calls = {
        "/var/lib/rotator/gh-call": "secret set OPENROUTER_API_KEY --repo example/billing with T: ",
        "/run/docker-call": "compose up -d --no-deps billing with OPENROUTER_API_KEY=",
    }
    expected = "".join(f"{call}{served_key()}\n" for call in calls.values())
    with suppress(AssertionError):  # The assertion below shows what is missing.
        eventually(lambda: machine.run("cat", *calls, check=False).stdout == expected, "copies", 30)
    actual = machine.run("cat", *calls, check=False).stdout
    assert actual == expected, machine.journal("billing-restart.service")

    journal = machine.journal("billing.service", 100_000)
    assert set(re.findall(r"^(\d{3}) [0-9a-f]{64}$", journal, re.MULTILINE)) == {"200"}
