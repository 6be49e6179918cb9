"""The manual's recipes lose no request in a routine rotation, and recover from a leak."""

import os
import subprocess
from copy import replace

import hvac
import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.clients.harness import (
    SETTINGS,
    check_recovery_from_leak,
    check_routine_rotations,
    running,
)
from tests.clients.recipes import KEY_FILE, file_recipes, substitute, vault_recipe
from tests.support.docs.examples import let_in, with_ours
from tests.support.servers.lifetime import stop_process
from tests.support.stand import eventually


@pytest.fixture
def agent_file(stand, real_vault, vault_binary):
    """The file in which the Vault Agent example keeps the stand's key."""
    stand.environment["STAND_VAULT_TOKEN"] = real_vault.root_token
    stand.write(**SETTINGS, vault=real_vault.address)
    assert stand.call("run", "--once").exit_code == 0
    let_in(real_vault, stand.folder)
    file = stand.folder / "openrouter.env"
    changes = {
        "https://vault.example.com:8200": real_vault.address,
        "/etc/billing": str(stand.folder),
        "apps/billing": "apps/billing-api",
        KEY_FILE: str(file),
    }
    config = stand.folder / "agent.hcl"
    config.write_text(with_ours("vault-agent-file.hcl", changes))
    agent = subprocess.Popen(
        [vault_binary, "agent", f"-config={config}"],
        stdout=subprocess.DEVNULL,
        env={"HOME": str(stand.folder), "PATH": os.environ["PATH"]},
    )
    try:
        eventually(file.exists, "Vault Agent writes the file")
        yield file
    finally:
        stop_process(agent, 20)


@pytest.fixture
def store_file(embedded):
    embedded.write(**SETTINGS)
    assert embedded.call("run", "--once").exit_code == 0
    return embedded.file()


def test_each_recipe_follows_its_key_in_vault(stand, real_vault, agent_file):
    admin = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    token = admin.auth.token.create(policies=["billing"])["auth"]["client_token"]
    admin.adapter.close()
    url = stand.sandbox.openrouter_url
    programs = [*file_recipes(url, agent_file), vault_recipe(url, real_vault.address, token)]

    with running(stand, programs) as clients:
        check_routine_rotations(stand, clients)
        check_recovery_from_leak(stand, clients)

    assert agent_file.stat().st_mode & 0o777 == 0o600


def test_each_recipe_follows_its_key_in_the_embedded_store(embedded, store_file):
    with running(embedded, file_recipes(embedded.sandbox.openrouter_url, store_file)) as clients:
        check_routine_rotations(embedded, clients)
        check_recovery_from_leak(embedded, clients)


def test_the_recipe_for_chat_openrouter_waits_for_a_slow_answer(embedded, store_file):
    recipes = file_recipes(embedded.sandbox.openrouter_url, store_file)
    (recipe,) = (recipe for recipe in recipes if "ChatOpenRouter" in recipe.name)
    source = recipe.source.replace("asyncio.run(send_forever(langchain_calls(model)))", "")
    # Without a timeout of its own, the SDK gives up after five seconds.
    slow = Fault(kind=FaultKind.LATENCY, path="*/chat/completions", seconds=6)
    embedded.sandbox.faults.add(slow)
    subprocess.run([*recipe.interpreter, f"{source}model.invoke('ping')"], check=True, timeout=300)


def test_a_client_that_reads_its_key_once_fails_the_check(embedded, store_file):
    recipe, *_ = file_recipes(embedded.sandbox.openrouter_url, store_file)
    source = substitute(recipe.source, {"api_key=current_key)": "api_key=current_key())"})

    with (
        running(embedded, [replace(recipe, source=source)]) as clients,
        pytest.raises(AssertionError, match=r"requests failed: .*401"),
    ):
        check_routine_rotations(embedded, clients)
