"""A backend that calls the customer API, and validates each response against the OpenAPI document."""

import re
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import jsonschema
import pytest

from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.openrouter.records import key_hash
from tests.support.scenarios.customers import GROUP, PLANS

TOKEN = "a-token-of-at-least-thirty-two-characters"
READER = "a-token-that-reads-allowances-and-no-keys"
UNPLANNED = GROUP + "max_limit = 500\n"
SHOP = UNPLANNED + PLANS + "[group.plan.credit]\nprepaid = true\n"
API = '[http.api]\ntoken = { env = "API_TOKEN" }\ngroups = ["customers"]\n'
CUSTOMERS = "/v1/groups/customers/customers"

on_both_stores = pytest.mark.parametrize("start", ["stand", "embedded"], indirect=True)


class Answer(dict):
    """A response's body, with its status and headers."""

    def pick(self, *names):
        return (self.status, *(self[name] for name in names))

    @property
    def refusal(self):
        return self.status, self.get("error", {}).get("code")


def together(work, items):
    items = list(items)
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(work, items))


class Backend:
    def __init__(self, stand, daemon, client):
        self.stand = stand
        self.daemon = daemon
        self.client = client
        self.document = client.get("/v1/openapi.json").json()

    def send(self, method, path, body=None, *, token=TOKEN, content=None):
        if not path.startswith("/"):
            path = f"{CUSTOMERS}/{path}".replace("/?", "?").rstrip("/")
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        response = self.client.request(method, path, json=body, content=content, headers=headers)
        answer = Answer(response.json())
        answer.status, answer.headers = response.status_code, response.headers
        self._validate(method, path.partition("?")[0], answer)
        return answer

    def _validate(self, method, path, answer):
        schema = {"$ref": "#/components/schemas/Error"}
        for template, operations in self.document["paths"].items():
            operation = operations.get(method.lower())
            if operation and re.fullmatch(re.sub(r"{\w+}", "[^/]+", template), path):
                documented = operation["responses"][str(answer.status)]
                schema = documented["content"]["application/json"]["schema"]
                assert answer.status < 400 or f"`{answer.refusal[1]}`" in documented["description"]
        checker = jsonschema.Draft202012Validator(
            {**schema, "components": self.document["components"]}
        )
        checker.validate(dict(answer))
        if "pending" in answer:
            assert (answer.status == 202) == (answer["pending"] is not None)

    def create(self, name, **fields):
        return self.send("POST", "", {"id": name, **fields})

    def get(self, name):
        return self.send("GET", name)

    def patch(self, name, **fields):
        return self.send("PATCH", name, fields)

    def pay(self, name, payment_id, amount, expires="period_end", **fields):
        body = {"id": payment_id, "amount_usd": amount, "expires": expires, **fields}
        return self.send("POST", f"{name}/credits", body)

    def refund(self, name, payment_id, amount):
        return self.send("POST", f"{name}/refunds", {"id": payment_id, "amount_usd": amount})

    def refill(self, name, payment_id, **fields):
        return self.send("POST", f"{name}/refills", {"id": payment_id, **fields})

    def replace_key(self, name, old_hash):
        return self.send("POST", f"{name}/key/replace", {"key_hash": old_hash})

    def allowance(self, name):
        headers = {"Authorization": f"Bearer {READER}"}
        return self.client.get(f"/allowances/customers/{name}", headers=headers).json()

    def issued(self, name):
        """Return OpenRouter's record of the key that the API hands out."""
        return self.stand.issued()[key_hash(self.get(f"{name}/key")["key"])]

    def spend(self, name, amount):
        self.stand.sandbox.account.spend(self.issued(name)["hash"], amount)

    def command(self, *arguments):
        result = self.stand.call(*arguments)
        assert result.exit_code == 0, result.output
        return result

    def midnight(self, days):
        return f"{self.daemon.state.clock.now() + timedelta(days=days):%Y-%m-%d}T00:00:00.000Z"

    def listed(self, path="customers"):
        return self.stand.sandbox.vault.read(path)["data"]

    def fail(self, **fault):
        return self.stand.sandbox.faults.add(
            Fault(**{"kind": FaultKind.ERROR, "count": None, **fault})
        )
