"""What a reader has before an installation guide begins, on a test node."""

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from urllib.parse import urlsplit

from rotator.sandbox.consumers import ConsumerFleet, ConsumerTarget
from rotator.sandbox.server import Sandbox
from tests.deployment.engine import copy_of_context
from tests.deployment.node import ADDRESS, CERT, ENVIRONMENT, KEY, WAIT_SECONDS, Node
from tests.support.docs.guides import GuideShell, quickstart
from tests.support.processes.harness import JsonClient, verify_audit_files
from tests.support.servers.vault_server import ROOT_TOKEN, free_port
from tests.support.stand import FIELD, eventually

VAULT_URL = f"https://{ADDRESS}:8200"
OPENROUTER_URL = f"https://{ADDRESS}:8443/api/v1"

CUSTOMER_GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/customer-keys/{member}"
policy = "on-request"
max_limit = 100

[group.key]
limit = 5
"""
"""A group that `[http.api]` can name."""

_VAULT_LISTENER = f"""\
listener "tcp" {{
  address = "{ADDRESS}:8200"
  tls_cert_file = "{CERT}"
  tls_key_file = "{KEY}"
}}
"""
_QUICK_RETIREMENT = """\
grace = "20s"
min_age = "1s"
drain = { quiet_for = "10s", deadline = "1h", then = "keep", evidence = "usage" }
quarantine = "1s"

[daemon]
heartbeat = "1s"
watch = "5s"
claim_timeout = "2m"
"""


def with_quick_retirement(config: str) -> str:
    """Return a configuration that `init` wrote, with the settings of `_QUICK_RETIREMENT`."""
    (grace,) = re.findall(r"(?m)^grace = .*\n", config)
    # A test can then hold back a response while it acts on a busy machine.
    config = config.replace("[openrouter]\n", '[openrouter]\ntimeout = "30s"\n')
    return config.replace(grace, _QUICK_RETIREMENT)


@dataclass(frozen=True, slots=True)
class Site:
    """A real Vault, a simulated OpenRouter, an application, and a shell in a checkout.

    Attributes:
        vault: a client with the root token.
        application: reads the key of `billing-api` from Vault, and calls OpenRouter with it.
    """

    shell: GuideShell
    sandbox: Sandbox
    vault: JsonClient
    application: ConsumerFleet
    local_vault_url: str

    def served(self) -> str:
        """Return the key in the target's secret."""
        status, secret = self.vault.call("GET", "/v1/secret/data/apps/billing")
        assert status == 200, secret
        return str(secret["data"]["data"][FIELD])

    def served_hash(self) -> str:
        return sha256(self.served().encode()).hexdigest()

    def edit(self, name: str, old: str, new: str) -> None:
        """Replace text in a file of the checkout."""
        file = self.shell.folder / name
        text = file.read_text(encoding="utf-8")
        assert old in text, f"{name} has no {old!r}"
        file.write_text(text.replace(old, new), encoding="utf-8")

    def retire_quickly(self) -> None:
        """Edit `config.toml`, so that an old key is deleted about half a minute after a rotation."""
        file = self.shell.folder / "config.toml"
        file.write_text(with_quick_retirement(file.read_text(encoding="utf-8")), encoding="utf-8")

    def existing_keys(self) -> set[str]:
        """Return the hashes of the account's keys, except the management key."""
        keys = self.sandbox.account.all_keys()
        return {key["hash"] for key in keys if not key["management"] and not key["deleted"]}

    def tracked_keys(self) -> set[str]:
        """Return the hashes of the keys that `rotator status` knows."""
        command = "rotator status --json 2>/dev/null"
        key = f"OPENROUTER_MANAGEMENT_KEY={self.sandbox.management_key}"
        (target,) = json.loads(self.shell.run_block(f"{key} {command}"))["targets"]
        return {key["hash"] for key in (target["served"], *target["retiring"])}

    def wait_until_only_the_served_key_exists(self) -> None:
        eventually(
            lambda: self.existing_keys() == {self.served_hash()},
            "every old key is deleted, and no key is orphaned",
            WAIT_SECONDS,
        )

    def assert_no_call_failed(self) -> None:
        """Wait until the application uses the served key, and check all its calls so far."""
        served = ("billing-api", self.served_hash())
        eventually(
            lambda: self.application.report().calls_by_key[served],
            "the application has called OpenRouter with the served key",
            WAIT_SECONDS,
        )
        assert self.application.report().failures == ()

    def verify_audit_trail(self, logs: Iterable[str]) -> list[dict[str, object]]:
        """Assert that the audit trail in containers' logs is intact, and return its events."""
        file = self.shell.folder / "collected.log"
        text = "".join(logs)
        file.write_text(text, encoding="utf-8")
        result = verify_audit_files(["--recording", file])
        assert result.code == 0, result.out + result.err
        assert self.served() not in text
        lines = [json.loads(line) for line in text.splitlines() if line.startswith("{")]
        return [line for line in lines if {"seq", "prev"} <= set(line)]


@contextmanager
def open_site(node: Node, context: Path, home: Path) -> Iterator[Site]:
    """Start the servers, follow the quickstart for Vault, and start the application.

    The calling thread is in the node's network until the block ends.
    """
    checkout = copy_of_context(home / "checkout", context)
    variables = {
        "HOME": str(home),
        "ROTATOR_CONFIG": "config.toml",
        "VAULT_ADDR": VAULT_URL,
        "VAULT_TOKEN": ROOT_TOKEN,
    }
    shell = GuideShell(checkout, ENVIRONMENT | variables, node.prefix(checkout))
    with ExitStack() as stack:
        stack.enter_context(node.network())
        sandbox = stack.enter_context(Sandbox(with_vault=False))
        stack.enter_context(_serve_with_tls(node, sandbox))
        local_url = stack.enter_context(_run_vault(node))
        shell.run_block(quickstart(OPENROUTER_URL, sandbox.management_key))
        application = ConsumerFleet(
            [ConsumerTarget("billing-api", "secret", "apps/billing", FIELD)],
            openrouter_url=sandbox.openrouter_url,
            vault_url=local_url,
            vault_token=ROOT_TOKEN,
            rate=1,
            cache_for=2,
            timeout=WAIT_SECONDS,
        )
        vault = stack.enter_context(closing(JsonClient(local_url, {"X-Vault-Token": ROOT_TOKEN})))
        yield Site(shell, sandbox, vault, stack.enter_context(application), local_url)


@contextmanager
def _serve_with_tls(node: Node, sandbox: Sandbox) -> Iterator[None]:
    """Offer the sandbox, which listens only on loopback, at `OPENROUTER_URL`."""
    port = urlsplit(OPENROUTER_URL).port
    listen = f"OPENSSL-LISTEN:{port},bind={ADDRESS},reuseaddr,fork,cert={CERT},key={KEY},verify=0"
    with node.spawn("socat", listen, f"TCP:{urlsplit(sandbox.openrouter_url).netloc}") as socat:
        socat.wait_until(lambda: node.is_listening(port), "the sandbox has TLS")
        yield


@contextmanager
def _run_vault(node: Node) -> Iterator[str]:
    """Run an empty Vault at `VAULT_URL`, and yield its address on loopback, which has no TLS."""
    local = f"127.0.0.1:{free_port()}"
    node.write("/run/vault.hcl", _VAULT_LISTENER)
    with node.spawn(
        *("vault", "server", "-dev", "-dev-no-store-token", "-config=/run/vault.hcl"),
        *(f"-dev-root-token-id={ROOT_TOKEN}", f"-dev-listen-address={local}"),
    ) as vault:
        vault.wait_until(lambda: "Root Token:" in vault.log.read_text(), "Vault has started")
        yield f"http://{local}"
