"""The example applications: each runs while its key is rotated, and no call may be rejected."""

import hashlib
import json
import os
import re
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import hvac
import pytest
from openrouter import OpenRouter, errors
from openrouter.components import ChatUserMessage

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.docs.examples import (
    EXAMPLES,
    LONGER_GRACE,
    ROTATIONS,
    SERVICE,
    example,
    let_in,
    rotate_under,
    rotating,
    with_ours,
)
from tests.support.paths import ROOT
from tests.support.servers.lifetime import stop_process
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import QUICK, Stand, eventually
from tests.support.tiers import FULL

# The timeout is long because rotator backs off after each fault.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800 if FULL else 300)]


def rotate(stand: Stand) -> str:
    """Rotate, with retries in case of injected faults, and return the new key's hash."""
    eventually(lambda: stand.call("rotate", "billing-api").exit_code == 0, "it is rotated", 60)
    stand.call("run", "--once")  # advances the retirement of old keys
    return stand.served()


def test_a_service_that_reads_vault_itself_never_fails(stand: Stand) -> None:
    # After a lost response to a create, the claim must expire while `rotate` still retries.
    stand.write(policy=QUICK, timeout="5s", claim_timeout="20s")
    assert stand.call("run", "--once").exit_code == 0
    vault = hvac.Client(url=stand.sandbox.vault_url, token=stand.sandbox.vault_token)
    auth = example("openrouter_key").OpenRouterKey(
        vault, "secret", "apps/billing-api", cache_seconds=0.5
    )
    over, calls, refused = threading.Event(), list[str](), list[Exception]()

    question = ChatUserMessage(role="user", content="ping")

    def serve() -> None:
        with httpx.Client(auth=auth) as client:
            sdk = OpenRouter(api_key="", client=client, server_url=stand.sandbox.openrouter_url)
            while not over.is_set():
                try:
                    response = sdk.chat.send(model="sandbox/echo", messages=[question])
                    calls.append(response.id)
                except errors.OpenRouterError as error:
                    refused.append(error)

    service = threading.Thread(target=serve)
    service.start()
    eventually(lambda: calls, "the service works")
    for kind in (FaultKind.ERROR, FaultKind.CUT, FaultKind.TRUNCATE):
        for api, path in (("openrouter", "/api/v1/keys*"), ("vault", "*/apps/billing-api")):
            fault = Fault(kind=kind, api=api, path=path, probability=0.1, count=ROTATIONS // 4)
            stand.sandbox.faults.add(fault)
    hashes = {rotate(stand) for _ in range(ROTATIONS)}
    over.set()
    service.join()
    assert len(hashes) == ROTATIONS
    assert refused == []


def test_a_service_that_vault_agent_restarts_never_fails(
    tmp_path: Path, real_vault: VaultServer, vault_binary: Path
) -> None:
    with rotating(tmp_path, real_vault) as stand, (tmp_path / "agent.log").open("w+") as log:
        let_in(real_vault, tmp_path)
        service, host = tmp_path / "service.py", urlsplit(stand.sandbox.openrouter_url).netloc
        service.write_text(SERVICE)
        changes = {
            "https://vault.example.com:8200": real_vault.address,
            "/etc/billing": str(tmp_path),
            '"30s"': '"1s"',
            "apps/billing": "apps/billing-api",
            '"/opt/billing/bin/serve"': f'"{sys.executable}", "{service}", "{host}"',
        }
        (tmp_path / "agent.hcl").write_text(with_ours("vault-agent.hcl", changes))
        agent = subprocess.Popen(
            [vault_binary, "agent", f"-config={tmp_path / 'agent.hcl'}"],
            stdout=log,
            stderr=subprocess.STDOUT,
            env={"HOME": str(tmp_path), "PATH": os.environ["PATH"]},
        )
        try:
            rotate_under(stand, (tmp_path / "agent.log").read_text)
        finally:
            stop_process(agent, 20)


def test_the_hash_of_a_service_s_key_shows_whether_it_has_the_served_key(stand: Stand) -> None:
    page = (ROOT / "docs/applications.md").read_text(encoding="utf-8")
    (command,) = re.findall(r"^printf .*sha256sum$", page, re.MULTILINE)
    stand.call("run", "--once")
    environment = {"PATH": os.environ["PATH"], "OPENROUTER_API_KEY": stand.value()}
    output = subprocess.check_output(["sh", "-c", command], env=environment, text=True)
    assert f"serves    {output.split()[0]}" in stand.call("status", "billing-api").stdout


def test_a_hook_copies_each_new_key_to_a_hosting_platform(
    tmp_path: Path, real_vault: VaultServer
) -> None:
    class Platform(BaseHTTPRequestHandler):
        held = ""
        status = 200

        def do_PUT(self) -> None:
            sent = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            assert self.headers["Authorization"] == "Bearer of the platform"
            if self.status == 200:
                Platform.held = hashlib.sha256(sent["value"].encode()).hexdigest()
            self.send_response(self.status)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    with (
        rotating(tmp_path, real_vault) as stand,
        HTTPServer(("127.0.0.1", 0), Platform) as platform,
    ):
        threading.Thread(target=platform.serve_forever, daemon=True).start()
        let_in(real_vault, tmp_path)
        url = f"http://127.0.0.1:{platform.server_port}/apps/billing/variables/OPENROUTER_API_KEY"
        role, secret = ((tmp_path / name).read_text() for name in ("role-id", "secret-id"))
        (tmp_path / "copy_key.conf").write_text(
            f"VAULT_ADDR={real_vault.address}\nROLE_ID={role}\nSECRET_ID={secret}\n"
            f"PLATFORM={url}\nPLATFORM_TOKEN='of the platform'\n"
        )
        (hook,) = re.findall(
            r"^#   (\[\[hook\]\]\n(?:#   .*\n)+)", with_ours("copy_key.sh", {}), re.MULTILINE
        )
        hook = hook.replace("#   ", "").replace(
            "/etc/rotator/copy_key.sh", f"{EXAMPLES}/copy_key.sh"
        )
        stand.write(
            policy=LONGER_GRACE,
            vault=real_vault.address,
            more=hook.replace("/etc/rotator", str(tmp_path)),
        )
        stand.call("rotate", "billing-api")
        (target,) = stand.document("status")["targets"]
        assert Platform.held == target["served"]["hash"]
        Platform.status = 401
        expected = "hosting platform: The requested URL returned error: 401"
        assert expected in stand.call("rotate", "billing-api").output
        assert expected in " ".join(stand.call("status", "billing-api").output.split())
        # The history comes from the audit trail, which has no output of hooks.
        assert "copy_key.sh: exit code 1" in stand.call("history", "billing-api").output
        platform.shutdown()
