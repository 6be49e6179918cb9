"""Every kind of problem reaches the daemon's views: the metric, the page and the systemd status."""

import html
import re

import pytest

from rotator.config.schema import HttpConfig
from rotator.core.keys.model import IssuedKey
from rotator.core.monitoring.account_problems import (
    AccountProblem,
    AccountReport,
    ProblemKind,
    View,
)
from rotator.core.monitoring.health import Attempt
from rotator.core.monitoring.own_problems import OwnProblemKind
from rotator.core.spending.credit import CreditBalance
from rotator.daemon.controller.state import Outage
from rotator.web.app import WebApp, WebRequest
from tests.support.fakes.clock import FakeClock
from tests.support.samples.builders import NOW
from tests.support.samples.fleets import fleet, sample_recorder
from tests.support.samples.spending import spending_state

CAUSE = "Something odd"
ROWS = {
    OwnProblemKind.STORE_UNAVAILABLE: [
        ({"outage": Outage(NOW, CAUSE)}, "waiting for Vault"),
        ({"store_attempt": Attempt(0, CAUSE)}, "the store is unavailable"),
    ],
    OwnProblemKind.AUDIT_UNWRITABLE: [({"audit_attempt": Attempt(0, CAUSE)}, "audit trail")],
    OwnProblemKind.CONFIG_NOT_IN_FORCE: [({"reload_error": CAUSE}, "reload failed")],
    OwnProblemKind.NOTIFICATIONS_UNDELIVERED: [({"has_undelivered_alerts": True}, "delivered")],
}
"""For each of rotator's own kinds: the states that have it, each with its systemd status."""


def view(**overrides):
    """Return the metric's samples other than 0, the page and the systemd status."""
    clock = FakeClock(NOW)
    state = fleet(0).state(clock, **overrides)
    recorder = sample_recorder(clock)
    recorder.failing = state.audit_attempt and state.audit_attempt.error
    web = WebApp(state, recorder, host="127.0.0.1", page=True)
    metrics, page = (
        web.respond(WebRequest("GET", path, "", "localhost")).body.decode()
        for path in ("/metrics", "/")
    )
    samples = re.findall(r'rotator_problems\{kind="(\w+)"\} (.+)', metrics)
    assert len(dict(samples)) == len(OwnProblemKind) + len(ProblemKind)
    counts = {kind.upper(): float(count) for kind, count in samples if float(count)}
    return counts, html.unescape(page), state.summary()


def test_an_unreachable_openrouter_is_in_every_view_and_is_the_headline():
    assert view(listing_attempt=Attempt(0, CAUSE), listing_failures=(0.0, 59.0))[0] == {}
    counts, page, status = view(listing_attempt=Attempt(0, CAUSE), listing_failures=(0.0, 60.0))
    assert CAUSE in page
    assert counts == {"OPENROUTER_UNREACHABLE": 1}
    assert re.search(r"(?s)<h1[^>]*>(?:(?!</h1>).)*OpenRouter is unreachable", page)
    assert "OpenRouter is unreachable" in status


@pytest.mark.parametrize(
    "kind", [kind for kind in OwnProblemKind if kind is not OwnProblemKind.OPENROUTER_UNREACHABLE]
)
def test_each_of_rotators_own_problems_is_in_every_view(kind):
    for state, expected_status in ROWS[kind]:
        counts, page, status = view(**state)
        assert counts == {kind.name: 1}
        assert ("notify test" if "has_undelivered_alerts" in state else CAUSE) in page
        assert expected_status in status


@pytest.mark.parametrize("kind", ProblemKind)
def test_each_problem_of_the_account_is_counted_whatever_its_other_views(kind):
    problem = AccountProblem(
        kind=kind, summary=CAUSE, key=IssuedKey("f" * 64, "notebook", disabled=False)
    )
    counts, page, status = view(
        monitor_reports={"sample": AccountReport((problem,) * 2)},
        account_spending=spending_state()["account_spending"],
    )
    assert counts == {kind.name: 2}
    assert (CAUSE in page) == (View.PAGE in kind.views)
    assert (kind.title in status) == (View.SYSTEMD in kind.views)


@pytest.mark.parametrize(
    ("settings", "is_shown"),
    [({"show_account": False}, False), ({}, True), ({"listen": "0.0.0.0:9464"}, True)],
)
def test_only_show_account_removes_the_balance_from_the_metrics(settings, is_shown):
    clock = FakeClock(NOW)
    state = fleet(0).state(clock, credit=CreditBalance(NOW, 4321.0))
    state.config.http = HttpConfig.model_validate(settings)
    web = WebApp(state, sample_recorder(clock), host="127.0.0.1", page=True)
    metrics = web.respond(WebRequest("GET", "/metrics", "", "localhost")).body
    assert (b"_dollars 4321" in metrics) == is_shown
