"""The example backend sells credit beside two daemons, while applications' keys rotate under load.

`make test-full` waits the real five minutes for the remainder.
"""

import threading
import uuid
from datetime import datetime

import httpx
import hvac
import pytest

from rotator.sandbox.consumers import ConsumerFleet, ConsumerTarget
from tests.support.daemon.http_server import ended, running
from tests.support.docs.shop import API, GROUP, PLANS, SECRETS, connect, shop
from tests.support.stand import FIELD, eventually
from tests.support.tiers import FULL

pytestmark = pytest.mark.slow

APPLICATIONS = ("billing", "search")
POLICY = """
every = "6s"
grace = "2s"
drain = { quiet_for = "1s", deadline = "60s", then = "keep", evidence = "usage" }
quarantine = "1s"
"""
HOOK = """
[group.plan.credit]
prepaid = true
[policy.customers]
every = "never"
[[hook]]
on = "threshold"
at = [80, 100]
targets = ["customers"]
call = "{}/rotator"
secret = {{ env = "HOOK_SECRET" }}
"""
SHORTER_WAITS = """
import datetime, rotator.core.spending.advances, rotator.daemon.account_watch
rotator.core.spending.advances.SETTLING_TIME = datetime.timedelta(seconds=3)
rotator.daemon.account_watch.MAX_LISTING_REQUESTS_PER_MINUTE = 600
"""


@pytest.fixture
def mount(real_vault):
    admin = hvac.Client(url=real_vault.address, token=real_vault.root_token)
    name = uuid.uuid4().hex
    admin.sys.enable_secrets_engine("kv", path=name, options={"version": "2"})
    admin.adapter.close()
    return name


def start_daemon(stand):
    process, port = running(stand, "" if FULL else SHORTER_WAITS)
    # The log of a long run would fill the pipe, and block the daemon.
    reader = threading.Thread(target=process.stderr.read, daemon=True)
    reader.start()
    return process, port, reader


def test_six_payments_and_three_quick_presses(stand, real_vault, mount):
    account = stand.sandbox.account
    stand.environment |= SECRETS | {"STAND_VAULT_TOKEN": real_vault.root_token}
    with (
        shop() as (module, address),
        httpx.Client(base_url=address, timeout=60, follow_redirects=True) as visitor,
    ):
        group = GROUP.replace('"standard"', '"customers"') + PLANS + HOOK.format(address)
        stand.write(
            APPLICATIONS, POLICY, daemon='watch = "1s"', more=API + group, vault=real_vault.address
        )
        stand.path.write_text(stand.path.read_text().replace('"secret/', f'"{mount}/'))
        assert stand.call("run", "--once").exit_code == 0
        daemons = [start_daemon(stand) for _ in range(2)]
        connect(module, daemons[0][1])

        def wait_for(text, seconds=120):
            eventually(lambda: text in visitor.get("/").text, text, seconds)

        def get_remaining():
            return stand.issued()[customer.key_hash]["limit_remaining"]

        def buy(balance):
            form = {"payment": uuid.uuid4().hex}
            eventually(
                lambda: visitor.post("/buy", data=form).is_success, "the payment is accepted"
            )
            eventually(lambda: get_remaining() == balance, "the key has the payment")

        with ConsumerFleet(
            [ConsumerTarget(name, mount, f"apps/{name}", FIELD) for name in APPLICATIONS],
            openrouter_url=stand.sandbox.openrouter_url,
            vault_url=real_vault.address,
            vault_token=real_vault.root_token,
            cache_for=0.5,
        ) as fleet:
            visitor.post("/sign-up", data={"company": "Acme"})
            wait_for("Your API key")
            (customer,) = module.customers.values()
            account.spend(customer.key_hash, 1.5)
            wait_for("Left: $5.50")

            for payment in range(6):
                buy(10)
                eventually(lambda: "Left: $10.00" in visitor.get("/").text, "the balance")
                for count, amount in enumerate((8.5, 1.5), 2 * payment + 1):
                    if payment == 0 and count == 1:
                        wait_for_prepaid_record(real_vault, mount)
                    account.spend(customer.key_hash, amount)
                    eventually(lambda count=count: len(customer.inbox) >= count, "an event")
            warnings = ["Your plan is running low: $1.50 is left.", "Your plan is used up."] * 6
            assert customer.inbox == warnings

            for balance in (10, 20, 30):
                buy(balance)
            for _ in range(3):
                leaked = customer.key_hash
                account.spend(leaked, 1)
                visitor.post("/new-key", data={"key": leaked})
                eventually(lambda key=leaked: not account.works(key), "the key is revoked")
                eventually(lambda key=leaked: key not in visitor.get("/").text, "the new key")
            eventually(lambda: get_remaining() == 27, "the key has the remainder", 420)
            assert customer.inbox == warnings

            def count_keys_in_use():
                used = [name for name, _ in fleet.report().calls_by_key]
                return min(map(used.count, APPLICATIONS))

            eventually(lambda: count_keys_in_use() > 2, "each application has had three keys")
        for process, _, reader in daemons:
            process.terminate()
            reader.join(240)
            assert ended(process)[0] == 0
    assert fleet.report().failures == ()
    events = [
        event
        for event in stand.events()
        if event["phase"] == "intent" and (event["target"] or "").startswith("customers/")
    ]
    created = [event["limit"] for event in events if event["event"] == "key.create"]
    assert created == [7, 2.9, 2.8, 2.7]
    last = {event["event"]: datetime.fromisoformat(event["ts"]) for event in events}
    assert (last["key.limit"] - last["key.disable"]).total_seconds() >= (300 if FULL else 3)


def wait_for_prepaid_record(vault, mount):
    """Wait for the poll that notes the balance, from which the first payment is measured."""
    url = f"{vault.address}/v1/{mount}/data/rotator/spend/thresholds"

    def list_limits():
        document = httpx.get(url, headers={"X-Vault-Token": vault.root_token}).json()
        return [entry[3] for entry in document["data"]["data"]["targets"].values()]

    eventually(lambda: 11.5 in list_limits(), "the record has the first payment")
