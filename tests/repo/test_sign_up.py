"""The guide for backends and its examples work, with the customer API and with the list in Vault."""

import hashlib
import hmac
import json
import os
import re
import socket
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import httpx
import hvac
import pytest

from rotator.core.target import AccessState
from rotator.daemon.loop import Daemon
from tests.support.daemon.harness import running
from tests.support.daemon.http_server import running as serving
from tests.support.daemon.http_server import table
from tests.support.docs.examples import EXAMPLES, example
from tests.support.docs.guides import GuideShell, section_of
from tests.support.docs.markdown import blocks
from tests.support.docs.shop import API, GROUP, PLANS, SECRETS, connect, shop
from tests.support.programs import path_with
from tests.support.servers.vault_server import VaultServer
from tests.support.stand import CALM, FIELD, Stand, eventually

CREDIT = "[group.plan.credit]\nprepaid = true\n"


@contextmanager
def open_shop(stand: Stand, hook: str = "") -> Iterator[tuple[ModuleType, httpx.Client]]:
    """Start a daemon and the shop, and yield the shop's module and a visitor who has signed up."""
    stand.environment |= SECRETS
    with (
        shop(OPENROUTER_URL=stand.sandbox.openrouter_url) as (module, address),
        httpx.Client(base_url=address, timeout=120, follow_redirects=True) as visitor,
    ):
        hook = hook.replace("https://app.example.com", address)
        group = GROUP.replace("limit = 7 }", 'limit = 7, limit_reset = "monthly" }')
        stand.write([], daemon='watch = "1s"', more=API + group + PLANS + CREDIT + hook)
        connect(module, serving(stand)[1])
        sign_up_with_shop(visitor)
        yield module, visitor


def sign_up_with_shop(visitor: httpx.Client) -> None:
    form = {"company": "<b>Acme</b>", "plan": "pro", "limit": "400"}  # The form has only `company`.
    eventually(lambda: visitor.post("/sign-up", data=form).is_success, "the sign-up is accepted")
    wait_for(visitor, "Your plan: ")


def wait_for(visitor: httpx.Client, text: str) -> None:
    eventually(lambda: text in visitor.get("/").text, text)


def count_working_keys(stand: Stand) -> int:
    return sum(not key["disabled"] for key in stand.issued().values())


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
    command = sample("X-Vault-Token").replace("acme", name).replace("$TOKEN", "$VAULT_TOKEN")
    result = subprocess.run(["sh", "-euc", command], check=True, capture_output=True)
    assert '"version":' in result.stdout.decode()
    eventually(partial(exists, admin, f"customer-keys/{name}"), "the key is there")
    return name


def list_billing_events() -> list[tuple[str, str, str]]:
    """Return the method, path and body of each row in the guide's table."""
    table = section_of(page(), "3. Report each billing event")
    return re.findall(r"^\|.+\| `([A-Z]+) ?(\S*)` \| `(.+)` \|$", table, re.MULTILINE)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_the_guide_leads_from_nothing_through_every_billing_event(stand: Stand) -> None:
    home = stand.folder / "home"
    home.mkdir()
    stand.path = home / "config.toml"
    stand.environment |= {
        "HOME": str(home),
        "OPENROUTER_MANAGEMENT_KEY": stand.sandbox.management_key,
    }
    shell = GuideShell(home, {"HOME": str(home), "PATH": path_with("curl")})
    base_url = stand.sandbox.openrouter_url
    init, create_token = sample("rotator init").replace("~", str(home)).splitlines()
    result = stand.call(*init.split()[1:], "--base-url", base_url)
    assert result.exit_code == 0, result.output
    shell.run_block(create_token)
    written = stand.path.read_text().replace("127.0.0.1:9464", "127.0.0.1:0")
    assert base_url in written
    stand.path.write_text(written + blocks("toml", "customer-signup")[0])
    assert sample("rotator run") == "rotator run\n"
    _, port = serving(stand)
    requests = sample("Bearer").replace("9464", str(port))
    definitions = "".join(requests.splitlines(keepends=True)[:2])

    def send(method: str, path: str, body: str = "") -> dict[str, Any]:
        data = f"--json '{body}'" if body else ""
        return json.loads(shell.run_block(f'{definitions}api -X {method} "$url{path}" {data}'))

    def settle(name: str) -> dict[str, Any]:
        def read_settled() -> dict[str, Any] | None:
            customer = send("GET", f"/{name}")
            return None if customer["pending"] else customer

        return eventually(read_settled, "the change is in effect")

    eventually(lambda: "data" in send("GET", ""), "the daemon has read the list")
    created, key = map(json.loads, re.split(r"(?<=\})(?=\{)", shell.run_block(requests)))
    assert list(created) == list(json.loads(blocks("json", "customer-signup")[0]))
    assert [hashlib.sha256(key["key"].encode()).hexdigest()] == list(stand.issued())
    (document,) = re.findall(r"`(http://\S+openapi.json)`", page())
    assert httpx.get(document.replace("9464", str(port))).json()["paths"]

    outcomes = []
    for method, path, body in list_billing_events():
        if path.endswith("/refills"):
            stand.sandbox.account.spend(settle("acme")["key_hash"], 30)
        for _ in range(2 if path else 1):  # A redelivered event must change nothing.
            response = send(method, path, body)
            assert "error" not in response, (body, response)
        customer = settle(response["id"])
        scheduled = [name for name in ("next_plan", "ends_at") if customer[name]]
        outcomes.append((customer["state"], customer["plan"], customer["limit_usd"], *scheduled))
    assert outcomes == [
        ("active", "pro", 50, "ends_at"),
        ("active", "pro", 50),
        ("active", "pro", 60),
        ("active", "pro", 50),
        ("suspended", "pro", 50),
        ("active", "pro", 50),
        ("active", "pro", 50, "next_plan"),
        ("active", "pro", 50, "next_plan", "ends_at"),
        ("ended", "pro", 50, "next_plan"),
        ("active", "free", 2),
        ("active", "credit", 50),
        ("active", "credit", 80),
    ]
    assert stand.issued()[customer["key_hash"]]["limit_remaining"] == 50

    assert send("POST", "", '{"id": "acme"}')["error"]["code"] == "customer_exists"
    assert send("PATCH", "/acme", '{"plan": "pro"}')["error"]["code"] == "credit_would_be_lost"
    ((method, path),) = re.findall(r"`(POST) (/acme/key/\w+)`", page())
    send(method, path, json.dumps({"key_hash": customer["key_hash"]}))
    eventually(partial(is_disabled, stand, customer["key_hash"]), "the reported key is revoked")


@pytest.mark.slow
def test_a_customer_signs_up_through_vault_and_has_a_key(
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
    with running(stand):
        eventually(lambda: exists(admin), "members can be added")
        ways: list[Callable[[str], str]] = [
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
        sign_up_with_script("later")
    reader = hvac.Client(url=real_vault.address, token=both)
    assert served(reader, "later") == served(admin, "later")
    reader.adapter.close()
    monkeypatch.setenv("VAULT_TOKEN", real_vault.root_token)
    subprocess.run([EXAMPLES / "customers/export_keys.sh"], cwd=stand.folder, check=True)
    exported = dict(row.split(",") for row in (stand.folder / "keys.csv").read_text().split())
    assert hashlib.sha256(exported["later"].encode()).hexdigest() == served(admin, "later")
    admin.adapter.close()


@pytest.mark.slow
def test_the_script_reports_problems_and_lets_only_an_ended_customer_return(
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

    sign_up_with_script("acme")
    assert stand.call("customer", "set", "acme", "--plan", "pro").exit_code == 0
    assert stand.call("customer", "end", "acme", "--yes").exit_code == 0
    assert count_working_keys(stand) == 0
    sign_up_with_script("acme")
    assert count_working_keys(stand) == 1
    (listed,) = stand.document("customer", "list")["members"]
    assert listed["plan"] != "pro", "the plan of the cancelled subscription is not paid for"

    assert stand.call("customer", "suspend", "acme", "--yes").exit_code == 0
    assert ": suspended: " in run_script("acme").stderr
    assert count_working_keys(stand) == 0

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
@pytest.mark.usefixtures("fixed_date")
def test_the_shop_lets_only_an_ended_customer_return(embedded):
    with open_shop(embedded) as (module, visitor):
        customer = module.customers[visitor.cookies["session"]]
        (mapping,) = re.findall(r'"\$\((printf.*cut.*)\)"', (EXAMPLES / "sign_up.sh").read_text())
        hashed = subprocess.check_output(["sh", "-c", mapping.replace("auth0|123", customer.login)])
        assert hashed.decode().strip() == customer.id, "both examples give a login the same id"

        for path, kept in (("/upgrade", "Your plan: free."), ("/buy", "Left: $10.00")):
            visitor.post(path, data={"payment": "first"})
            assert embedded.call("customer", "end", customer.id, "--yes").exit_code == 0
            wait_for(visitor, "account is closed")
            assert count_working_keys(embedded) == 0
            sign_up_with_shop(visitor)
            wait_for(visitor, kept)
            eventually(lambda: embedded.sandbox.account.works(customer.key_hash), "the key works")

        assert embedded.call("customer", "suspend", customer.id, "--yes").exit_code == 0
        visitor.post("/sign-up", data={"company": "Acme"})
        wait_for(visitor, "account is suspended")
        assert "account is suspended" in visitor.post("/ask", data={"question": "Why?"}).text
        assert count_working_keys(embedded) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_the_shop_takes_a_customer_through_thresholds_a_new_key_and_an_upgrade(stand):
    (hook,) = (block for block in blocks("toml", "customer-signup") if "[[hook]]" in block)
    hook = re.sub(r"\{ file = .* \}", '{ env = "HOOK_SECRET" }', hook)
    with open_shop(stand, hook) as (module, visitor):
        (customer,) = module.customers.values()
        first = customer.key_hash

        for amount, warning in (
            (6, "running low: $1.00 is left"),
            (1, '"message">Your plan is used up'),
        ):
            stand.sandbox.account.spend(first, amount)
            wait_for(visitor, warning)

        for _ in range(2):  # a double click
            assert visitor.post("/new-key", data={"key": first}).is_success
        eventually(lambda: first not in visitor.get("/").text, "the page has the new key")
        eventually(partial(is_disabled, stand, first), "the old key is revoked")
        assert stand.issued().keys() == {first, customer.key_hash}
        assert stand.issued()[customer.key_hash]["limit"] == 0, "a new key brings no money"

        visitor.post("/upgrade")
        eventually(lambda: stand.issued()[customer.key_hash]["limit"] > 0, "the upgrade applies")
        assert len(customer.inbox) == 2


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_the_shop_sells_credit_and_packs_and_cancels_a_subscription(embedded):
    with open_shop(embedded) as (module, visitor):
        (customer,) = module.customers.values()
        (payment,) = re.findall(r'name="payment" value="(\w+)"', visitor.get("/").text)
        for payment_id in (payment, payment, "second"):  # a double click, and another purchase
            assert visitor.post("/buy", data={"payment": payment_id}).is_success
        wait_for(visitor, "Left: $20.00")
        assert "spend your credit first" in visitor.post("/upgrade").text

        embedded.sandbox.account.spend(customer.key_hash, 20)
        assert "Your plan: pro." in visitor.post("/upgrade").text
        visitor.post("/buy", data={"payment": "pack"})
        wait_for(visitor, "Left: $40.00")
        assert "-01, then free." in visitor.post("/cancel").text
        assert "Your plan: pro." in visitor.post("/upgrade").text


def test_the_shop_checks_a_threshold_s_signature_and_ignores_a_repeated_id():
    def post(event_id, secret):
        event = {"id": event_id, "member": customer.id, "percent": 80, "spent": 6, "limit": 7}
        body = json.dumps(event).encode()
        signature = f"sha256={hmac.new(secret, body, 'sha256').hexdigest()}"
        headers = {"X-Rotator-Signature": signature}
        return httpx.post(f"{address}/rotator", content=body, headers=headers).status_code

    with shop() as (module, address):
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
def test_the_shop_serves_other_pages_while_rotator_is_unresponsive(embedded: Stand) -> None:
    with (
        open_shop(embedded) as (module, acme),
        httpx.Client(base_url=acme.base_url, timeout=600) as others,
        ThreadPoolExecutor(45) as visitors,
        socket.create_server(("127.0.0.1", 0)) as silent,
    ):
        module.rotator.base_url = module.rotator.base_url.copy_with(port=silent.getsockname()[1])
        module.READ_TIMEOUT = 0.05
        module.WRITE_TIMEOUT = None  # so that the sign-ups wait until their connections are closed
        sign_ups = [
            visitors.submit(others.post, "/sign-up", data={"company": "x"}) for _ in range(45)
        ]
        silent.settimeout(120)
        with ExitStack() as connections:
            for _ in sign_ups:
                connections.enter_context(silent.accept()[0])
            assert "Sign up" in others.get("/").text
            answer = acme.post("/ask", data={"question": "<i>Why?</i>"}).text
            assert "This is the sandbox." in answer, "the key from before still works"
            assert "&lt;i&gt;Why?" in answer
            assert "&lt;b&gt;Acme" in answer
            assert not any(future.done() for future in sign_ups)
        responses = [future.result() for future in sign_ups]
        assert {(one.status_code, "try again" in one.text) for one in responses} == {(503, True)}

        module.customers["new"] = module.Customer("Beta")
        waiting = others.get("/", headers={"Cookie": "session=new"})
        assert (waiting.status_code, "being prepared" in waiting.text) == (202, True)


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
