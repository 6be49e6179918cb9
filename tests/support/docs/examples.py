"""Load the programs in examples/, and rotate a key while they run."""

import importlib.util
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import ModuleType

from rotator.sandbox.server import Sandbox
from tests.support.clock import ShiftedClock
from tests.support.docs.guides import blocks
from tests.support.paths import ROOT
from tests.support.programs import path_with
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import QUICK, Stand, eventually
from tests.support.tiers import FULL

EXAMPLES = ROOT / "examples"
ROTATIONS = 20 if FULL else 4

# The grace period leaves a service enough time to pick up the new key.
LONGER_GRACE = QUICK.replace('grace = "10ms"', 'grace = "6s"')

SERVICE = """\
import hashlib, http.client, os, sys, time
folder = os.environ.get("CREDENTIALS_DIRECTORY")
key = open(f"{folder}/openrouter-key").read() if folder else os.environ["OPENROUTER_API_KEY"]
print("using", hashlib.sha256(key.encode()).hexdigest(), flush=True)
while True:
    connection = http.client.HTTPConnection(sys.argv[1])
    headers = {"Authorization": f"Bearer {key}"}
    connection.request("POST", "/api/v1/chat/completions", '{"model": "x", "messages": []}', headers)
    if connection.getresponse().status != 200:
        print("refused", flush=True)
    time.sleep(0.02)  # Unpaced requests would occupy a whole core.
"""
"""A service that gets its key from a credential or its environment, and never calls Vault."""


def example(name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(name, EXAMPLES / f"{name}.py")
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def let_in(vault: VaultServer, folder: Path) -> None:
    """Create the application's AppRole as the manual prints it, and put its login into `folder`."""
    (recipe,) = blocks("applications.md", "Choose a method")
    recipe = recipe.replace("apps/billing", "apps/billing-api") + "mv billing-login/* ."
    environment = {
        "PATH": path_with("vault"),
        "HOME": str(folder),
        "VAULT_ADDR": vault.address,
        "VAULT_TOKEN": vault.root_token,
    }
    subprocess.run(["bash", "-ec", recipe], cwd=folder, env=environment, check=True)


def with_ours(example: str, changes: Mapping[str, str]) -> str:
    """Return an example file's text, with the replacements that a user would make."""
    text = (EXAMPLES / example).read_text(encoding="utf-8")
    for given, replacement in changes.items():
        assert given in text
        text = text.replace(given, replacement)
    return text


@contextmanager
def rotating(folder: Path, vault: VaultServer) -> Iterator[Stand]:
    """Yield a stand whose target has its first key in the real Vault."""
    # The examples have fixed paths, where an earlier test has left the keys of another sandbox.
    vault.stop()
    vault.start()
    with Sandbox(seed=7) as sandbox:
        stand = Stand(folder, sandbox, ShiftedClock())
        stand.environment["STAND_VAULT_TOKEN"] = vault.root_token
        stand.write(policy=LONGER_GRACE, vault=vault.address)
        assert stand.call("run", "--once").exit_code == 0
        yield stand
        stand.close()


def rotate_under(
    stand: Stand, read_log: Callable[[], str], run_hook: Callable[[], object] = lambda: None
) -> None:
    """Rotate repeatedly while a service runs, and assert that none of its calls is rejected.

    `read_log` returns the service's output so far. `run_hook` is called after each rotation.
    """
    for _ in range(ROTATIONS):
        stand.call("run", "--once")  # advances the retirement of old keys
        assert stand.call("rotate", "billing-api").exit_code == 0
        run_hook()
        (target,) = stand.document("status")["targets"]
        using = f"using {target['served']['hash']}"
        eventually(partial(lambda text: text in read_log(), using), "the service has the new key")

    def an_old_key_is_disabled() -> bool:
        stand.call("run", "--once")
        return any(key["disabled"] for key in stand.issued().values())

    eventually(an_old_key_is_disabled, "an old key is disabled")
    assert "refused" not in read_log()
