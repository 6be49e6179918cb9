"""``/allowances`` tells a backend what became of its write to the customer list."""

import json

import httpx
import pytest

from rotator.sandbox.faults import Fault, FaultKind
from rotator.secret import Secret
from rotator.web.app import WebApp, WebRequest
from rotator.web.audit_recorder import AuditRecorder
from tests.support.daemon.harness import running
from tests.support.scenarios.existing_keys import make_key
from tests.support.stand import FIELD, eventually

GROUP = """
[[group]]
name = "customers"
members = "secret/customers"
secret = "secret/customer-keys/{member}"
policy = "standard"
max_ended = 3
[group.plan.free]
limit = 2
[group.plan.pro]
limit = 50
"""


class Backend:
    """Writes to the customer list, and asks the daemon about the result."""

    def __init__(self, stand, daemon):
        self.stand = stand
        self.daemon = daemon
        self.version = 0
        state = daemon.state
        recorder = AuditRecorder(state.context.audit, state.clock)
        self.app = WebApp(state, recorder, host="", page=False, token=lambda: Secret("token"))

    def write(self, entries):
        headers = {
            "X-Vault-Token": self.stand.sandbox.vault_token,
            "Content-Type": "application/merge-patch+json",
        }
        url = f"{self.stand.sandbox.vault_url}/v1/secret/data/customers"
        response = httpx.patch(url, headers=headers, json={"data": entries})
        self.version = response.json()["data"]["version"]

    def get(self, name):
        request = WebRequest("GET", f"/allowances/{name}", authorization="Bearer token")
        response = self.app.respond(request)
        return response.status, json.loads(response.body)

    def ask(self, customer):
        """Return the status code, state, plan and reason, once the last write has been read."""
        name = f"customers/{customer}"
        eventually(lambda: self.get(name)[1]["list_version"] >= self.version, "the list is read")
        code, body = self.get(name)
        return code, body["state"], body["plan"], body["problem"] and body["problem"]["reason"]

    def wait_for(self, customer, *expected):
        eventually(lambda: self.ask(customer) == expected, f"{customer} is {expected}")


@pytest.fixture
def backend(stand, monkeypatch):
    for name, value in stand.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("rotator.daemon.account_watch.MAX_LISTING_REQUESTS_PER_MINUTE", 6000)
    stand.write(daemon='watch = "200ms"', more=GROUP)
    with running(stand) as daemon:
        state = daemon.state
        eventually(lambda: state.customer_lists and state.budget_usage, "the keys are listed")
        yield Backend(stand, daemon)


def test_a_404_says_whether_the_customer_is_unknown_refused_or_being_created(stand, backend):
    rejection = Fault(kind=FaultKind.ERROR, method="POST", path="*/keys", status=400, count=None)
    stand.sandbox.faults.add(rejection)
    backend.write({"auth0|123": {}, "typo": {"plan": "Pro"}, "acme": {"plan": "pro"}})

    assert backend.ask("nobody") == (404, None, None, "unknown_customer")
    assert backend.ask("auth0|123") == (404, None, None, "entry_refused")
    assert backend.ask("typo") == (404, None, None, "entry_refused")
    assert "plan must be one of free, pro" in backend.get("customers/typo")[1]["problem"]["message"]
    assert backend.ask("acme")[1:] == ("active", "pro", "being_created")
    eventually(lambda: "rejected the request" in str(backend.get("customers/acme")), "it says why")
    assert backend.get("others/acme")[1]["problem"]["reason"] == "unknown_customer"
    code, target = backend.get("billing-api")
    assert (code, target["state"], target["problem"]) == (200, "active", None)


@pytest.mark.slow
def test_an_existing_customer_has_the_state_and_plan_of_customer_list(stand, backend):
    backend.write({"first": {}, "second": {}})
    backend.write({"acme": {"plan": "pro"}, "beta": {"plan": "free", "limit": 400}})
    backend.wait_for("acme", 200, "active", "pro", None)
    backend.wait_for("beta", 200, "active", "free", "entry_overridden")

    backend.write({"acme": {"plan": "Free"}, "first": {"state": "ended"}})
    assert backend.ask("acme") == (200, "active", "pro", "entry_refused")
    backend.write({"acme": {"plan": "free", "state": "ended"}, "second": {"state": "ended"}})
    assert backend.ask("acme") == (200, "ended", "free", "ended")
    backend.write({"beta": {"state": "ended"}})
    assert backend.ask("beta") == (200, "active", "free", "stop_deferred")
    for listed in stand.document("customer", "list")["members"]:
        assert backend.ask(listed["name"])[1:3] == (listed["state"], listed["plan"])

    backend.write({"acme": {}})
    assert backend.ask("acme") == (200, "ended", "free", "ended")
    backend.write({"acme": {"state": "active"}, "beta": {"state": "active"}})
    backend.wait_for("acme", 200, "active", "free", None)

    assert stand.call("customer", "suspend", "acme", "--lock", "--yes").exit_code == 0
    backend.write({"acme": {"state": "active"}})
    backend.wait_for("acme", 200, "suspended", "free", "suspended")


@pytest.mark.slow
def test_an_upgrade_is_not_answered_with_the_exhausted_limit_of_the_old_plan(stand, backend):
    others = set(stand.issued())
    backend.write({"acme": {"plan": "free"}})
    backend.wait_for("acme", 200, "active", "free", None)
    (key,) = stand.issued().keys() - others
    stand.sandbox.account.spend(key, 2)
    backend.wait_for("acme", 200, "active", "free", "limit_spent")

    backend.daemon._reconciler.stop()  # as if the reconcile waited in a long queue
    backend.write({"acme": {"plan": "pro"}})
    assert backend.ask("acme") == (200, "active", "pro", "being_created")


@pytest.mark.slow
def test_the_lifetime_spending_is_reported_unless_it_is_unknown(stand, backend):
    others = set(stand.issued())
    backend.write({"acme": {"plan": "pro"}})
    backend.wait_for("acme", 200, "active", "pro", None)
    (key,) = stand.issued().keys() - others
    stand.sandbox.account.spend(key, 2.5, byok=1)
    eventually(lambda: backend.get("customers/acme")[1]["lifetime_spent"] == 2.5, "it is listed")

    stand.sandbox.vault.write("customer-keys/beta", {FIELD: make_key(stand, limit=1)})
    backend.write({"beta": {"plan": "pro"}})
    backend.wait_for("beta", 200, "active", "pro", None)
    assert backend.get("customers/beta")[1]["lifetime_spent"] is None, "its key was not imported"


def test_the_status_is_served_before_the_first_key_listing(stand, monkeypatch):
    for name, value in stand.environment.items():
        monkeypatch.setenv(name, value)
    stand.write([], daemon='watch = "1h"', more=GROUP)
    stand.sandbox.vault.write("customers", {"acme": {"plan": "pro"}})
    with running(stand) as daemon:
        eventually(lambda: daemon.state.customer_lists, "the list is read")
        Backend(stand, daemon).wait_for("acme", 503, "active", "pro", None)
