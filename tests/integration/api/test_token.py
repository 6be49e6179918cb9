"""What the API's token cannot do, and how the API refuses odd requests."""

import json
import logging
import socket

import pytest

from rotator.config import load
from rotator.errors import ConfigurationError
from rotator.sandbox.faults import FaultKind
from rotator.web.api.routes import ROUTES
from tests.integration.api.backend import API, CUSTOMERS, READER, SHOP, TOKEN, UNPLANNED, together
from tests.support.daemon.http_server import ended, http_get, running, table
from tests.support.stand import FIELD, eventually

STAFF = UNPLANNED.replace("customers", "staff").replace("keys/", "staff-keys/")


def test_every_route_needs_the_token_and_one_of_its_groups(start):
    api = start(SHOP + STAFF)
    api.create("acme")
    api.command("customer", "add", "acme", "--group", "staff")
    state = api.stand.state()
    for route in ROUTES:
        path = route.path.format(group="customers", id="acme")
        for token in None, "wrong", READER:
            answer = api.send(route.method, path, {}, token=token)
            assert (answer.refusal, answer.headers["WWW-Authenticate"]) == (
                (401, "unauthorized"),
                "Bearer",
            )
    staff = "/v1/groups/staff/customers"
    answers = (
        api.get(staff),
        api.get(f"{staff}/acme/key"),
        api.patch(f"{staff}/acme", state="ended"),
    )
    assert {answer.refusal for answer in answers} == {(404, "not_found")}
    assert api.stand.state() == state


def test_only_the_keys_own_route_returns_it_and_logs_that_without_the_key(api, caplog):
    caplog.set_level(logging.INFO, "rotator")
    created = api.create("acme")
    key = api.get("acme/key")["key"]
    assert api.get("acme%2Fkey").refusal == (404, "unknown_customer")
    others = (
        created,
        api.get("acme"),
        api.get(""),
        api.patch("acme", **{key: 1}),
        api.patch("acme", state=key),
    )
    assert key not in str(others)
    [read] = [record for record in caplog.records if "returned a customer's key" in record.msg]
    assert (read.target, read.key) == ("customers/acme", created["key_hash"][:12])
    assert key not in str([vars(record) for record in caplog.records])


def test_an_applications_key_is_not_returned_if_it_is_pasted_into_a_customers_secret(start):
    api = start(targets=["billing-api"])
    api.create("acme")
    api.stand.sandbox.vault.write("keys/acme", {FIELD: api.stand.value()})
    assert api.get("acme/key").refusal == (409, "no_key")
    api.stand.call("run", "--once")
    assert api.get("acme/key").get("key") != api.stand.value()


def test_the_token_lifts_no_lock(api):
    key = api.create("acme")["key_hash"]
    api.command("customer", "suspend", "acme", "--lock")
    resumed = api.patch("acme", state="active")
    assert (resumed["state"], resumed["problem"]["reason"]) == ("suspended", "suspended")
    assert api.get("acme/key").refusal == (409, "no_key")
    assert api.stand.issued()[key]["disabled"]


def test_a_refill_does_not_apply_a_deferred_stop(start):
    api = start(UNPLANNED + "max_ended = 3\n")
    together(api.create, "abcd")
    assert [api.patch(name, limit_usd=0).status for name in "abcd"] == [200, 200, 200, 202]
    assert api.refill("d", "in_1").refusal == (409, "needs_operator")
    assert api.issued("d")["limit"] == 20


def test_an_odd_request_is_refused_and_changes_nothing(api):
    api.create("acme", plan="free")
    listed = api.listed()
    bodies = (
        *(
            b"",
            b"[",
            b"[]",
            b'{"plan": "\xff"}',
            b'{"plan": null}',
            b'{"Plan": "pro"}',
            b" " * 5000 + b"{}",
        ),
        *(b'{"limit_usd": 9}', b'{"state": "active until 2099-01-01 then ended"}'),
        *(b'{"ends_at": "2099-01-01"}', b'{"ends_at": "2099-01-01T00:00:00"}', b"x" * 3_000),
    )
    for body in bodies:
        assert api.send("PATCH", "acme", content=body).refusal == (400, "invalid_request"), body
    for amount in 0, -1, True, "5", 10**400:
        assert api.pay("acme", "pi_1", amount).refusal == (400, "invalid_request")
    for path in (
        "?limit=0",
        "?limit=1001",
        "?limit=x",
        "?limit=1&limit=2",
        "?state=1",
        "acme?limit=1",
    ):
        assert api.get(path).refusal == (400, "invalid_request"), path
    assert api.send("PATCH", "acme?plan=pro", {}).refusal == (400, "invalid_request")
    for plan in "gold", "default", "pro until 2099-01-01 then free":
        assert api.patch("acme", plan=plan).refusal == (422, "unknown_plan")
    for path, allowed in ("acme", "GET, PATCH"), ("/v1/openapi.json", "GET"):
        answer = api.send("DELETE", path)
        assert (answer.refusal, answer.headers["Allow"]) == ((405, "method_not_allowed"), allowed)
    assert api.get("/v1/customers").refusal == (404, "not_found")
    assert api.listed() == listed


def test_an_endless_body_is_refused_without_waiting_for_its_end(api):
    head = f"PATCH {CUSTOMERS}/acme HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {TOKEN}\r\n"
    with socket.create_connection(("127.0.0.1", api.client.base_url.port), 60) as connection:
        connection.sendall(f"{head}Content-Length: 999999999\r\n\r\n{' ' * 5000}".encode())
        assert connection.recv(12) == b"HTTP/1.1 400"


def test_requests_that_hang_leave_room_for_the_health_check_and_a_rotation(start, monkeypatch):
    monkeypatch.setattr("rotator.web.api.app.MAX_REQUESTS", 3)
    api = start(targets=["billing-api"])
    api.create("acme")
    served = api.stand.served()
    hang = api.fail(kind=FaultKind.LATENCY, path="*/data/keys/acme", seconds=600)

    def look_meanwhile():
        eventually(lambda: api.stand.sandbox.faults.hits(hang) == 3, "three requests hang")
        refused = api.get("acme")
        assert (refused.refusal, refused.headers["Retry-After"]) == (
            (429, "too_many_requests"),
            "1",
        )
        assert api.client.get("/healthz").status_code == 200
        api.daemon.rotate_all()
        eventually(lambda: api.stand.served() != served, "the application has a new key")
        api.stand.sandbox.faults.clear()

    together(lambda number: api.get("acme/key") if number else look_meanwhile(), range(4))
    assert api.get("acme").status in (200, 202)


def test_the_metrics_count_the_responses_by_route_and_status(api):
    for path in "acme", "beta", "/v1/unknown":
        api.get(path)
    metrics = api.client.get("/metrics").text
    assert 'rotator_api_requests_total{route="getCustomer",status="404"} 2.0' in metrics
    assert 'rotator_api_requests_total{route="other",status="404"} 1.0' in metrics


def test_every_field_and_operation_is_described(api):
    for name, schema in api.document["components"]["schemas"].items():
        assert schema["description"], name
        for field, definition in schema["properties"].items():
            assert "description" in definition or "$ref" in str(definition), (name, field)
    operations = [op for path in api.document["paths"].values() for op in path.values()]
    assert len({operation["operationId"] for operation in operations if operation["summary"]}) == 9


@pytest.mark.parametrize(
    ("token", "problem"),
    [("short", "fewer than 32 characters"), (READER, "same as http.allowances")],
)
def test_an_unsafe_token_fails_the_check_and_opens_nothing(start, monkeypatch, token, problem):
    api = start(api='[http]\nallowances = { env = "READER" }\n' + API)
    monkeypatch.setenv("API_TOKEN", token)
    answer = api.send("GET", "", token=token)
    assert answer.status == 503
    assert problem in answer["error"]["message"]
    failed = api.stand.call("check", API_TOKEN=token, READER=READER)
    assert (failed.exit_code != 0, problem in " ".join(failed.output.split())) == (True, True)
    assert api.stand.call("check", READER=READER).exit_code == 0


@pytest.mark.parametrize(
    ("more", "error"),
    [
        (SHOP + table(host="192.0.2.1") + API, "would send keys unencrypted"),
        (SHOP.replace("max_limit = 500", "") + API, "add max_limit to the group customers"),
        (SHOP + STAFF.replace("staff-keys", "keys") + API, "take over the keys of staff"),
        (STAFF + API, r"no valid \[\[group\]\] has that name"),
    ],
)
def test_an_unsafe_configuration_is_refused_but_blocks_no_emergency(stand, more, error):
    with pytest.raises(ConfigurationError, match=error):
        load(stand.write(more=more))
    assert load(stand.path, lenient=True).groups


def test_the_configuration_can_allow_another_address(stand):
    assert load(
        stand.write(more=SHOP + table(host="192.0.2.1") + API + "insecure = true\n")
    ).http.api


@pytest.mark.parametrize(("api_table", "status"), [(API, 200), ("", 404)])
def test_the_daemon_has_the_routes_only_if_they_are_configured(stand, api_table, status):
    stand.write([], more=SHOP + table() + api_table)
    process, port = running(stand)
    assert http_get(port, "/v1/openapi.json")[0] == status
    assert ended(process)[0] == 0


def test_the_check_tests_a_token_in_vault(stand):
    reference = '{ vault = "secret/tokens#api" }'
    stand.write([], more=SHOP + API.replace('{ env = "API_TOKEN" }', reference))
    for fields, is_ok in (
        ({"other": TOKEN}, False),
        ({"api": "short"}, False),
        ({"api": TOKEN}, True),
    ):
        stand.sandbox.vault.write("tokens", fields)
        checks = json.loads(stand.call("check", "--json").stdout)["checks"]
        assert [check["ok"] for check in checks if check["name"] == "http.api.token"] == [is_ok]
