"""The examples report a failed read, and never pass on a missing key as if it were a key."""

import asyncio
import os
import subprocess

import httpx
import hvac
import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.docs.examples import EXAMPLES, example


@pytest.fixture
def vault(stand):
    assert stand.call("run", "--once").exit_code == 0
    client = hvac.Client(url=stand.sandbox.vault_url, token=stand.sandbox.vault_token)
    # A logged exception keeps its connection pool alive, and an open socket would cause a warning.
    client.adapter.session.headers["Connection"] = "close"
    yield client
    client.adapter.close()


def make_auth(vault, **options):
    return example("openrouter_key").OpenRouterKey(vault, "secret", "apps/billing-api", **options)


def send(stand, auth):
    return httpx.get(f"{stand.sandbox.openrouter_url}/key", auth=auth, timeout=30).status_code


def send_async(stand, auth):
    async def request():
        async with httpx.AsyncClient(auth=auth, timeout=30) as client:
            return await client.get(f"{stand.sandbox.openrouter_url}/key")

    return asyncio.run(request()).status_code


@pytest.mark.parametrize("send", [send, send_async])
def test_a_failed_read_is_logged_and_the_cached_key_is_used(stand, vault, caplog, send):
    auth = make_auth(vault, cache_seconds=0)
    assert send(stand, auth) == 200
    stand.sandbox.vault.sealed = True

    assert send(stand, auth) == 200

    assert "secret/apps/billing-api" in caplog.text
    assert "Vault is sealed" in caplog.text
    assert stand.value() not in caplog.text
    stand.sandbox.vault.sealed = False


@pytest.mark.parametrize("send", [send, send_async])
def test_a_rejected_key_is_logged_with_vault_s_error(stand, vault, caplog, send):
    auth = make_auth(vault)
    assert send(stand, auth) == 200
    management = f"Bearer {stand.sandbox.management_key}"
    stand.sandbox.account.update_key(management, stand.served(), {"disabled": True})
    stand.put(stand.make_key())
    vault.token = "expired"

    assert send(stand, auth) == 401

    (error,) = (record.getMessage() for record in caplog.records if record.levelname == "ERROR")
    assert "OpenRouter rejected" in error
    assert "permission denied" in error
    vault.token = stand.sandbox.vault_token
    assert send(stand, auth) == 200


def test_an_async_client_reads_vault_outside_its_event_loop(stand, vault):
    reads = []

    def assert_no_running_loop(response, **_):
        with pytest.raises(RuntimeError, match="no running event loop"):
            asyncio.get_running_loop()
        reads.append(response)

    vault.adapter.session.hooks["response"].append(assert_no_running_loop)
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, api="openrouter", status=401))

    assert send_async(stand, make_auth(vault)) == 200
    assert len(reads) == 2


def run_script(folder, name, *arguments, program, body, **environment):
    """Run an example with a shell script in place of one program."""
    (folder / program).write_text(f"#!/bin/sh\n{body}\n")
    (folder / program).chmod(0o755)
    return subprocess.run(
        [EXAMPLES / name, *arguments],
        cwd=folder,
        env={"PATH": f"{folder}:{os.environ['PATH']}", **environment},
        capture_output=True,
        text=True,
        check=False,
    )


EXPORTED_VAULT = """case $* in
  *list*) echo '["%s", "zeta"]' ;;
  *json*zeta) echo '{"data": {"data": {"OPENROUTER_API_KEY": "key"}}}' ;;
  *json*ended) echo '{"data": {"data": {}}}' ;;
  *) exit 2 ;;
esac"""


def test_an_export_succeeds_although_an_ended_customer_has_no_key(tmp_path):
    vault = EXPORTED_VAULT % "ended"

    result = run_script(tmp_path, "customers/export_keys.sh", program="vault", body=vault)

    assert result.returncode == 0
    assert (tmp_path / "keys.csv").read_text() == "ended,\nzeta,key\n"


def test_an_export_names_an_unreadable_key_and_fails_after_the_other_keys(tmp_path):
    vault = EXPORTED_VAULT % "acme"

    result = run_script(tmp_path, "customers/export_keys.sh", program="vault", body=vault)

    assert result.returncode == 1
    assert "acme" in result.stderr
    assert (tmp_path / "keys.csv").read_text() == "zeta,key\n"


def test_a_missing_field_is_not_copied_to_the_hosting_platform(tmp_path):
    settings = tmp_path / "copy_key.conf"
    settings.write_text("VAULT_ADDR=v ROLE_ID=r SECRET_ID=s PLATFORM=p PLATFORM_TOKEN=t\n")
    curl = """echo "$*" >> calls; echo '{"data": {"data": {}}}'"""
    hook = {"ROTATOR_SECRET": "secret/apps/billing", "ROTATOR_FIELD": "KEY"}

    result = run_script(tmp_path, "copy_key.sh", settings, program="curl", body=curl, **hook)

    assert result.returncode == 1
    assert "secret/apps/billing has no field KEY" in result.stderr
    assert "PUT" not in (tmp_path / "calls").read_text()
