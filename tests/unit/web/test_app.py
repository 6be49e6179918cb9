"""Routing and access control for the probes, the metrics and the status page."""

import json

import pytest

from rotator.core.spending.budget_usage import BudgetUsage
from rotator.secret import Secret
from rotator.web.app import WebApp, WebRequest, WebResponse
from tests.support.fakes.clock import FakeClock
from tests.support.samples.fleets import app, fleet, sample_recorder


def get(whole: WebApp, path: str, host: str = "localhost") -> WebResponse:
    return whole.respond(WebRequest("GET", path, "", host))


def test_health_follows_the_daemon_and_nothing_else(clock: FakeClock) -> None:
    unhealthy = app(fleet(3, bad=3), clock, key_refused="401", resync_error="503")
    assert get(unhealthy, "/healthz").status == 200
    assert get(app(fleet(3), clock, ready=False, heartbeat_at=None), "/healthz").status == 200
    late = get(app(fleet(3), clock, heartbeat_at=clock.monotonic() - 61.0), "/healthz")
    assert (late.status, late.body) == (503, b"no heartbeat for 61 s\n")
    wrong = get(app(fleet(3), clock, hanging=True), "/healthz")
    assert (wrong.status, wrong.body[:60]) == (
        503, b"worker-1 (billing-api) has waited for openrouter.create for ",
    )  # fmt: skip


def test_readiness_follows_the_first_login_to_vault(clock: FakeClock) -> None:
    assert get(app(fleet(1), clock, ready=False), "/readyz").status == 503
    assert get(app(fleet(1), clock, hanging=True), "/readyz").status == 200


@pytest.mark.parametrize("path", ["/healthz", "/readyz", "/metrics"])
def test_probes_and_metrics_accept_any_host_header(path: str, clock: FakeClock) -> None:
    for page in (True, False):
        whole = app(fleet(1), clock, page=page)
        for host in ("10.1.2.3:9464", "rotator.prod.svc", "evil.example", ""):
            assert get(whole, path, host).status == 200


@pytest.mark.parametrize(
    "host",
    ["localhost", "LOCALHOST:9464", "127.0.0.1:9464", "[::1]:9464", "10.1.2.3", "box.internal:9464"],
)  # fmt: skip
def test_the_page_is_served_under_an_address_or_the_configured_name(
    host: str, clock: FakeClock
) -> None:
    assert get(app(fleet(1), clock, host="box.internal"), "/", host).status == 200


@pytest.mark.parametrize(
    "host",
    ["", "evil.example", "evil.example:9464", "localhost.evil.example", "127.0.0.1.evil.example",
     "127.0.0.1@evil.example", "localhost:80:80", "evil.example:"],
)  # fmt: skip
def test_the_page_rejects_other_host_names(host: str, clock: FakeClock) -> None:
    whole = app(fleet(1), clock)
    refused = get(whole, "/", host)
    assert refused.status == 421
    assert b"billing" not in refused.body


def test_without_the_page_nothing_of_it_is_served(clock: FakeClock) -> None:
    whole = app(fleet(1), clock, page=False)
    for path in ("/", "/icon-fine.svg", "/index.html"):
        assert get(whole, path).status == 404
    assert b"page = true" in get(whole, "/").body


@pytest.mark.parametrize("path", ["/nothing", "/metrics/", "//", "/style-0.css", "/../etc/passwd"])
def test_another_path_is_not_found(path: str, clock: FakeClock) -> None:
    assert get(app(fleet(1), clock), path).status == 404


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS", "TRACE"])
def test_methods_other_than_get_and_head_are_rejected(method: str, clock: FakeClock) -> None:
    refused = app(fleet(1), clock).respond(WebRequest(method, "/", "", "localhost"))
    assert refused.status == 405
    assert refused.headers == {"Allow": "GET, HEAD"}


def test_the_page_has_restrictive_security_headers(clock: FakeClock) -> None:
    headers = get(app(fleet(1), clock), "/").all_headers()
    policy = headers["Content-Security-Policy"]
    assert policy.startswith("default-src 'none'; style-src 'self'; img-src 'self';")
    assert "unsafe" not in policy
    assert "; script-src 'self'; connect-src 'self'; " in policy
    assert "frame-ancestors 'none'" in policy
    assert headers["Cache-Control"] == "no-store"
    assert headers["X-Content-Type-Options"] == "nosniff"
    assert headers["Referrer-Policy"] == "no-referrer"
    assert headers["Content-Type"] == "text/html; charset=utf-8"


def test_an_internal_error_returns_a_generic_500_and_later_requests_work(
    clock: FakeClock,
) -> None:
    whole = app(fleet(1), clock, registry=None)
    failed = get(whole, "/metrics")
    assert (failed.status, failed.body) == (500, b"internal error\n")
    assert get(whole, "/healthz").status == 200


def test_the_allowances_route_returns_a_customers_spending_only_with_the_token(
    clock: FakeClock,
) -> None:
    uses = {
        "customers/acme": BudgetUsage(9.5, 9.0, 20.0, "monthly", 11.0, clock.now()),
        "b": BudgetUsage(3.5),
    }
    state = fleet(1).state(clock, budget_usage=uses)
    whole = WebApp(
        state, sample_recorder(clock), host="127.0.0.1", page=False, token=lambda: Secret("right")
    )

    def ask(path: str, token: str = "Bearer right") -> WebResponse:
        return whole.respond(WebRequest("GET", f"/allowances/{path}", authorization=token))

    assert ask("customers/acme").status == 503, "nothing was listed yet"
    state.budget_usage_at = clock.now()
    document = json.loads(ask("customers/acme").body)
    assert (document["spent"], document["limit"]) == (9.0, 20.0)
    assert document["at"] == document["until"]
    assert json.loads(ask("b").body)["spent"] == 3.5
    assert ask("customers/beta").status == 404
    for wrong in ("", "Bearer ", "Bearer wrong", "right\u00e9", "Basic right"):
        assert ask("customers/acme", wrong).status == 401
    without = WebApp(state, sample_recorder(clock), host="127.0.0.1", page=False)
    assert (
        without.respond(WebRequest("GET", "/allowances/b", authorization="Bearer ")).status == 404
    )
