"""The sign-up service examples work with only the Vault policy that rotator prints for them."""

import hashlib
import hmac
import json
import os
import re
import subprocess
import sys
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import httpx
import hvac
import pytest

from rotator.core.target import AccessState
from rotator.daemon.loop import Daemon
from rotator.sandbox.faults import Fault, FaultKind
from tests.support.daemon.harness import running
from tests.support.daemon.http_server import running as serving
from tests.support.daemon.http_server import table
from tests.support.docs.examples import EXAMPLES, example
from tests.support.docs.shop import GROUP, PLANS, shop
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import CALM, FIELD, Stand, eventually


def sign_up_with_shop(shop: ModuleType, visitor: httpx.Client, name: str) -> str:
    form = {"company": name, "plan": "pro", "limit": "400"}  # only `company` is a field of the form
    assert visitor.post("/sign-up", data=form).status_code == 202
    eventually(lambda: visitor.get("/").status_code == 200, "the key is there")
    customer: str = shop.customers[visitor.cookies["session"]].id
    return customer


def run_script(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [EXAMPLES / "sign_up.sh", *arguments]
    result = subprocess.run(command, check=False, capture_output=True, text=True)
    assert bool(result.returncode) == bool(result.stderr) != bool(result.stdout), result
    return result


def sign_up_with_script(name: str) -> str:
    assert run_script(name).stdout == f"the key of {name} is in secret/customer-keys/{name}\n"
    return name


def sample(part: str) -> str:
    """Return the only shell block of the page on sign-up that contains `part`."""
    (block,) = re.findall(rf"^```sh\n([^`]*{part}[^`]*)^```$", page(), re.MULTILINE)
    return str(block)


def page() -> str:
    return (EXAMPLES.parent / "docs/customer-signup.md").read_text(encoding="utf-8")


def sign_up_as_documented(admin: hvac.Client, name: str) -> str:
    command = sample("curl").replace("acme", name).replace("$TOKEN", "$VAULT_TOKEN")
    result = subprocess.run(["sh", "-euc", command], check=True, capture_output=True)
    assert '"version":' in result.stdout.decode()
    eventually(partial(exists, admin, f"customer-keys/{name}"), "the key is there")
    return name


@pytest.mark.slow
def test_a_customer_signs_up_and_has_a_key(
    stand: Stand, real_vault: VaultServer, vault_binary: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    stand.environment["STAND_VAULT_TOKEN"] = real_vault.root_token
    monkeypatch.setitem(os.environ, "STAND_VAULT_TOKEN", real_vault.root_token)
    stand.write([], policy=CALM, more=GROUP + PLANS, vault=real_vault.address)
    monkeypatch.setenv("VAULT_ADDR", real_vault.address)
    monkeypatch.setenv("VAULT_TOKEN", real_vault.root_token)
    monkeypatch.setenv("ROTATOR_CONFIG", str(stand.path))
    monkeypatch.setenv(
        "PATH", f"{vault_binary.parent}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    )
    output = subprocess.check_output(
        ["bash", "-euo", "pipefail", "-c", sample("vault token create")]
    )
    monkeypatch.setenv("VAULT_TOKEN", output.decode().splitlines()[-1])
    (read_policy,) = re.findall(r'`(path "secret/data/customer-keys/.*)`', page())
    admin.sys.create_or_update_policy("use-keys", read_policy)
    policies = ["rotator-test-sign-up", "use-keys"]
    assert policies[0] in admin.sys.list_policies()["policies"], "named after the installation"
    both = admin.auth.token.create(policies=policies)["auth"]["client_token"]
    with (
        running(stand),
        shop(VAULT_TOKEN=both) as (module, address),
        httpx.Client(base_url=address, timeout=60) as visitor,
    ):
        eventually(lambda: exists(admin), "members can be added")
        ways: list[Callable[[str], str]] = [
            partial(sign_up_with_shop, module, visitor),
            sign_up_with_script,
            partial(sign_up_as_documented, admin),
        ]
        for number, sign_up in enumerate(ways):
            name = sign_up(f"customer-{number}")
            key = served(admin, name)
            assert stand.issued()[key]["limit"] == 7
            patch_customers(real_vault, "customers", {name: {"state": "suspended"}})
            eventually(partial(is_disabled, stand, key), f"{name} is suspended")
            if sign_up is sign_up_with_script:
                assert "may be suspended or ended" in run_script(name).stderr
            else:
                sign_up(f"customer-{number}")
            patch_customers(real_vault, "customers", {f"after-{name}": {}})
            eventually(partial(exists, admin, f"customer-keys/after-{name}"), "it was read")
            assert is_disabled(stand, key), f"{name} is still suspended"
        admin.secrets.kv.v2.update_metadata("customers", cas_required=True)
        visitor.cookies.clear()
        for sign_up in ways[:2]:
            sign_up("later")
    monkeypatch.setenv("VAULT_TOKEN", real_vault.root_token)
    subprocess.run([EXAMPLES / "customers/export_keys.sh"], cwd=stand.folder, check=True)
    exported = dict(row.split(",") for row in (stand.folder / "keys.csv").read_text().split())
    assert hashlib.sha256(exported["later"].encode()).hexdigest() == served(admin, "later")
    admin.adapter.close()


@pytest.mark.slow
def test_the_examples_report_problems_and_let_only_an_ended_customer_return(
    stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    http = table(more='allowances = { env = "ALLOWANCES_TOKEN" }')
    stand.write([], daemon='watch = "1s"', more=http + GROUP + PLANS)
    stand.environment["ALLOWANCES_TOKEN"] = "made-up"
    stand.call("run", "--once")
    _, port = serving(stand)
    environment = {
        "VAULT_ADDR": stand.sandbox.vault_url,
        "VAULT_TOKEN": stand.sandbox.vault_token,
        "ALLOWANCES_TOKEN": "made-up",
        "ROTATOR_URL": f"http://127.0.0.1:{port}",
    }
    for name, value in environment.items():
        monkeypatch.setenv(name, value)

    def working_keys() -> int:
        return sum(not key["disabled"] for key in stand.issued().values())

    with shop(**environment) as (module, address), httpx.Client(base_url=address) as visitor:
        module.rotator.timeout = visitor.timeout = 60
        customer = sign_up_with_shop(module, visitor, "Acme")
        login = module.customers[visitor.cookies["session"]].login
        (mapping,) = re.findall(r'"\$\((printf.*cut.*)\)"', (EXAMPLES / "sign_up.sh").read_text())
        hashed = subprocess.check_output(["sh", "-c", mapping.replace("auth0|123", login)])
        assert hashed.decode().strip() == customer

        for returns in (partial(sign_up_with_shop, module, visitor), sign_up_with_script):
            assert stand.call("customer", "set", customer, "--plan", "pro").exit_code == 0
            assert stand.call("customer", "end", customer, "--yes").exit_code == 0
            eventually(lambda: "account is closed" in visitor.get("/").text, "the shop knows", 30)
            assert working_keys() == 0
            returns(customer)
            assert working_keys() == 1
            (listed,) = stand.document("customer", "list")["members"]
            assert listed["plan"] != "pro", "the plan of the cancelled subscription is not paid for"

        assert stand.call("customer", "suspend", customer, "--yes").exit_code == 0
        assert ": suspended: " in run_script(customer).stderr
        visitor.post("/sign-up", data={"company": "Acme"})
        eventually(lambda: "account is suspended" in visitor.get("/").text, "the shop knows")
        assert working_keys() == 0

    assert "plan must be one of free, pro" in run_script("beta", "Pro").stderr
    assert run_script("beta", "pro").returncode == 0
    headers = {"X-Vault-Token": stand.sandbox.vault_token}
    headers["Content-Type"] = "application/merge-patch+json"
    url = f"{stand.sandbox.vault_url}/v1/secret/data/customers"
    httpx.patch(url, headers=headers, json={"data": {"beta": {"limit": 400}}}).raise_for_status()
    overridden = run_script("beta")
    assert (overridden.returncode, "entry_overridden" in overridden.stdout) == (0, True)
    monkeypatch.setenv("ALLOWANCES_TOKEN", "wrong")
    assert "rejects ALLOWANCES_TOKEN" in run_script("beta").stderr
    monkeypatch.setenv("ROTATOR_URL", f"http://127.0.0.1:{port}/elsewhere")
    assert "does not serve /allowances" in run_script("beta").stderr


@pytest.mark.slow
def test_the_shop_takes_a_customer_through_thresholds_a_new_key_and_an_upgrade(stand, real_vault):
    admin = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    mount = uuid.uuid4().hex
    admin.sys.enable_secrets_engine("kv", path=mount, options={"version": "2"})
    group = (GROUP + PLANS).replace('"secret/', f'"{mount}/').replace('"standard"', '"on-request"')
    stand.environment |= {
        "STAND_VAULT_TOKEN": real_vault.root_token,
        "ALLOWANCES_TOKEN": "made-up",
        "HOOK_SECRET": "shared",
    }
    stand.write([], more=group, vault=real_vault.address)
    reading = f'path "{mount}/data/customer-keys/+" {{ capabilities = ["read"] }}'
    policy = stand.call("vault-policy", "--sign-up", "customers").stdout + reading
    admin.sys.create_or_update_policy(mount, policy)
    token = admin.auth.token.create(policies=[mount])["auth"]["client_token"]
    environment = {"ALLOWANCES_TOKEN": "made-up", "HOOK_SECRET": "shared", "ROTATOR_URL": ""}
    with (
        shop(VAULT_ADDR=real_vault.address, VAULT_TOKEN=token, **environment) as (module, address),
        httpx.Client(base_url=address, timeout=60, follow_redirects=True) as visitor,
    ):
        (hook,) = re.findall(r"^```toml\n(\[\[hook\]\][^`]*)^```$", page(), re.MULTILINE)
        hook = hook.replace("https://app.example.com", address)
        hook = re.sub(r"\{ file = .* \}", '{ env = "HOOK_SECRET" }', hook)
        http = table(more='allowances = { env = "ALLOWANCES_TOKEN" }')
        stand.write([], daemon='watch = "1s"', more=http + group + hook, vault=real_vault.address)
        stand.path.write_text(stand.path.read_text().replace("secret/rotator", f"{mount}/rotator"))
        _, port = serving(stand)
        module.rotator.base_url = f"http://127.0.0.1:{port}"
        module.rotator.timeout = 60
        module.vault.base_url = f"{real_vault.address}/v1/{mount}"
        eventually(lambda: has_list(admin, mount), "customers can be added")
        sign_up_with_shop(module, visitor, "Acme")
        (customer,) = module.customers.values()
        first = customer.key_hash

        for amount, warning in (
            (6, "running low: $1.00 is left"),
            (1, '"message">Your plan is used up'),
        ):
            stand.sandbox.account.spend(first, amount)
            eventually(lambda text=warning: text in visitor.get("/").text, warning)

        for _ in range(2):  # a double click
            visitor.post("/new-key", data={"key": first})
        eventually(lambda: first not in visitor.get("/").text, "the page has the new key")
        eventually(partial(is_disabled, stand, first), "the old key is revoked")
        assert stand.issued().keys() == {first, customer.key_hash}
        assert stand.issued()[customer.key_hash]["limit"] == 0, "a new key brings no money"

        visitor.post("/upgrade")
        eventually(lambda: stand.issued()[customer.key_hash]["limit"] > 0, "the upgrade applies")
        assert len(customer.inbox) == 2
    admin.adapter.close()


def has_list(admin, mount):
    return admin.read(f"{mount}/metadata/customers") is not None


def test_the_shop_checks_a_threshold_s_signature_and_ignores_a_repeated_id():
    def post(event_id, secret):
        event = {"id": event_id, "member": customer.id, "percent": 80, "spent": 6, "limit": 7}
        body = json.dumps(event).encode()
        signature = f"sha256={hmac.new(secret, body, 'sha256').hexdigest()}"
        headers = {"X-Rotator-Signature": signature}
        return httpx.post(f"{address}/rotator", content=body, headers=headers).status_code

    unused = {"VAULT_ADDR": "http://127.0.0.1:9", "VAULT_TOKEN": "unused"}
    with shop(HOOK_SECRET="shared", **unused) as (module, address):
        customer = module.customers["session"] = module.Customer("Acme")
        assert [post("a", b"forged"), len(customer.inbox)] == [401, 0]
        assert [post("a", b"shared"), post("a", b"shared"), len(customer.inbox)] == [204, 204, 1]
        assert [post("b", b"shared"), len(customer.inbox)] == [204, 2]


def test_the_script_explains_a_write_that_vault_rejects(
    stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("VAULT_ADDR", stand.sandbox.vault_url)
    for token, status in ((stand.sandbox.vault_token, "404"), ("expired", "403")):
        monkeypatch.setenv("VAULT_TOKEN", token)
        cause, advice = run_script("acme").stderr.splitlines()
        assert status in cause
        assert advice.startswith("failed to sign up acme: cannot write the customer list")


@pytest.mark.slow
def test_the_shop_serves_other_pages_while_vault_and_rotator_are_unresponsive(stand: Stand) -> None:
    stand.write([], policy=CALM, more=GROUP + PLANS)
    stand.call("run", "--once")
    with (
        shop(
            VAULT_ADDR=stand.sandbox.vault_url,
            VAULT_TOKEN=stand.sandbox.vault_token,
            OPENROUTER_URL=stand.sandbox.openrouter_url,
        ) as (module, address),
        httpx.Client(base_url=address, timeout=60) as acme,
        httpx.Client(base_url=address, timeout=600) as others,
        ThreadPoolExecutor(45) as visitors,
    ):
        assert acme.post("/sign-up", data={"company": "<b>Acme</b>"}).status_code == 202
        waiting = acme.get("/")
        assert waiting.status_code == 202, "rotator is stopped"
        assert "being prepared" in waiting.text
        stand.call("run", "--once")
        assert acme.get("/").status_code == 200

        # From here on, Vault does not respond. rotator's address has not responded all along.
        silence = Fault(kind=FaultKind.LATENCY, api="vault", path="*", count=None, seconds=600)
        fault = stand.sandbox.faults.add(silence)
        ask_response = acme.post("/ask", data={"question": "<i>Why?</i>"})
        assert "This is the sandbox." in ask_response.text, "the key from before still works"
        assert "&lt;i&gt;Why?" in ask_response.text
        assert "&lt;b&gt;Acme" in ask_response.text
        response = acme.post("/upgrade")
        assert (response.status_code, "try again" in response.text) == (503, True)

        module.vault.timeout = None  # so that the sign-ups wait until Vault responds again
        before = stand.sandbox.faults.hits(fault)
        sign_ups = [
            visitors.submit(others.post, "/sign-up", data={"company": "x"}) for _ in range(45)
        ]
        eventually(lambda: stand.sandbox.faults.hits(fault) == before + 45, "all of them wait")
        assert "Sign up" in httpx.get(address, timeout=60).text
        assert "Acme" in acme.get("/").text
        assert not any(future.done() for future in sign_ups)
        stand.sandbox.faults.clear()
        assert {future.result().status_code for future in sign_ups} == {202}


def test_a_request_before_the_key_exists_raises_being_prepared(stand: Stand) -> None:
    stand.write()
    vault = hvac.Client(url=stand.sandbox.vault_url, token=stand.sandbox.vault_token)
    module = example("openrouter_key")
    auth = module.OpenRouterKey(vault, "secret", "apps/billing-api")
    with httpx.Client(auth=auth, base_url=stand.sandbox.openrouter_url) as client:
        for other in (None, {"password": "of the application"}):
            if other is not None:
                stand.sandbox.vault.write("apps/billing-api", other)
            with pytest.raises(
                module.BeingPrepared, match="secret/apps/billing-api yet: it is being prepared"
            ):
                client.get("/key")
        stand.call("run", "--once")
        assert client.get("/key").status_code == 200
    vault.adapter.close()


def served(admin: hvac.Client, name: str) -> str:
    """Return the hash of a customer's key."""
    kv = admin.secrets.kv.v2
    read = kv.read_secret_version(f"customer-keys/{name}", raise_on_deleted_version=True)
    return hashlib.sha256(read["data"]["data"][FIELD].encode()).hexdigest()


def is_disabled(stand: Stand, key: str) -> bool:
    return bool(stand.issued()[key]["disabled"])


def patch_customers(vault: VaultServer, members: str, settings: dict[str, Any]) -> None:
    headers = {
        "X-Vault-Token": vault.root_token,
        "Content-Type": "application/merge-patch+json",
    }
    url = f"{vault.address}/v1/secret/data/{members}"
    httpx.patch(url, headers=headers, json={"data": settings}).raise_for_status()


@pytest.mark.parametrize("name", ["", ".hidden", "a b", 'x": {"state": "ended"}, "acme'])
def test_the_script_rejects_an_invalid_customer_id(name: str) -> None:
    result = subprocess.run([EXAMPLES / "sign_up.sh", name], capture_output=True, check=False)
    assert result.returncode == 2
    assert b"begins with a letter or a digit" in result.stderr


def exists(admin: hvac.Client, path: str = "customers") -> bool:
    try:
        admin.secrets.kv.v2.read_secret_metadata(path)
    except hvac.exceptions.InvalidPath:
        return False
    return True


@pytest.mark.slow
def test_no_customer_loses_a_key_when_the_list_is_overwritten_deleted_or_corrupted(
    stand: Stand, real_vault: VaultServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ten writers add customers concurrently. Then the list is damaged four times and restored."""
    admin = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    kv, path = admin.secrets.kv.v2, uuid.uuid4().hex
    stand.environment["STAND_VAULT_TOKEN"] = real_vault.root_token
    monkeypatch.setitem(os.environ, "STAND_VAULT_TOKEN", real_vault.root_token)
    group = GROUP.replace("secret/customer", f"secret/{path}/customer")
    stand.write([], policy=CALM, more=group, vault=real_vault.address)
    members = f"{path}/customers"

    def patch(writer: int) -> None:
        for number in range(5):
            patch_customers(real_vault, members, {f"c{writer}-{number}": {"limit": 7}})

    def working() -> int:
        return sum(not key["disabled"] and key["limit"] == 7 for key in stand.issued().values())

    with running(stand) as daemon:
        eventually(lambda: exists(admin, members), "members can be added")
        with ThreadPoolExecutor(10) as writers:
            list(writers.map(patch, range(10)))
        eventually(lambda: working() == 50, "all fifty have a key", 60)
        first = kv.read_secret_version(members, raise_on_deleted_version=True)["data"]["data"]
        for step in ("overwritten", "deleted", "nonsense", "emptied", "restored"):
            match step:
                case "overwritten":
                    kv.create_or_update_secret(members, {"new": {"limit": 7}})
                case "deleted":
                    kv.delete_latest_version_of_secret(members)
                case "nonsense":
                    kv.create_or_update_secret(members, dict.fromkeys(first, "nonsense"))
                case "emptied":
                    kv.create_or_update_secret(members, {})
                case "restored":
                    kv.create_or_update_secret(members, first)
            version = kv.read_secret_metadata(members)["data"]["current_version"]
            is_applied = partial(has_applied, daemon, version, live=step != "deleted")
            eventually(is_applied, f"the daemon has applied the list that was {step}", 60)
            eventually(lambda: working() == 51, f"all keys work after the list was {step}")
            result = stand.call("status")
            assert result.exit_code in (1, 3), step  # 1 if a busy machine had to retry a first key
            assert path in result.stdout, step
            assert len(daemon.state.registry.targets()) == 51, step
    assert working() == 51
    assert not {"key.disable", "key.delete"} & {event["event"] for event in stand.events()}
    admin.adapter.close()


def has_applied(daemon: Daemon, version: int, *, live: bool) -> bool:
    """Return whether the daemon has synced a version of the list, and applied its stops."""
    registry = daemon.state.registry
    synced = {(listed.version, listed.live) for listed in daemon.state.customer_lists}
    return synced == {(version, live)} and all(
        registry.are_settings_applied(target.name)
        for target in registry.targets()
        if target.access is not AccessState.ACTIVE
    )
