"""A notification has the type of its most severe new alert. Requests are recorded, never sent."""

import io
import json
from urllib.parse import urlsplit

import pytest
import requests

from rotator.adapters.notify import Notifier, send_to_url
from rotator.core.monitoring.alerts import AlertSeverity, NotificationType
from rotator.secret import Secret
from tests.support.scenarios.customers import GROUP, PLANS, key_of, patch, spend

OPSGENIE = "opsgenie://example-key/"
PAGERDUTY = "pagerduty://integration@example-key"
NOTIFY = '[notify]\nto = [{ env = "NOTIFY_URL" }]\n'


@pytest.fixture
def sent(monkeypatch):
    """The requests to all hosts except the stand's."""
    recorded = []
    send = requests.adapters.HTTPAdapter.send

    def record(adapter, request, *args, **kwargs):
        if urlsplit(request.url).hostname == "127.0.0.1":
            return send(adapter, request, *args, **kwargs)
        recorded.append(request)
        response = requests.Response()
        response.status_code = 200
        response.raw = io.BytesIO(b"ok" if "slack" in request.url else b'{"requestId": "1"}')
        return response

    monkeypatch.setattr(requests.adapters.HTTPAdapter, "send", record)
    return recorded


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        (OPSGENIE, (None, "the text", "the text")),
        (f"{OPSGENIE}?action=new", ("the text",) * 3),
        ("jira://example-key/", (None, "the text", "the text")),
        ("jira://example-key/?action=new", ("the text",) * 3),
        (PAGERDUTY, ('"info"', '"warning"', '"critical"')),
        ("slack://T000/B000/example", ("#3AA3E3", "#CACF29", "#A32037")),
        ("jsons://hook.test/", ('"type": "info"',) * 3),
        ("form://hook.test/", ("type=info",) * 3),
        ("xml://hook.test/", (">info<",) * 3),
    ],
)
def test_each_service_gets_its_form_of_the_type(sent, url, expected):
    for kind, part in zip(NotificationType, expected, strict=True):
        sent.clear()
        assert Notifier(lambda: [Secret(url)]).send("title", "the text", notify_type=kind) == ""
        assert [part in str(request.body) for request in sent] == ([True] if part else [])


@pytest.mark.parametrize("scheme", ["json", "jsons", "form", "xml", "apprise"])
def test_only_plain_webhooks_get_no_headline(sent, scheme):
    Notifier(lambda: [Secret(f"{scheme}://hook.test/token")]).send("a", "b", headline="HEADLINE")
    assert ("HEADLINE" in str(sent[0].body)) is (scheme == "apprise")


@pytest.mark.parametrize(
    ("url", "kind", "entity_id"),
    [
        ("splunk://team@key", NotificationType.FAILURE, "title: headline"),
        ("victorops://team@key", NotificationType.FAILURE, "title: headline"),
        ("splunk://team@key", NotificationType.WARNING, "Apprise/team"),
        ("splunk://team@key/mine", NotificationType.FAILURE, "mine"),
        ("splunk://team@key?entity_id=mine", NotificationType.FAILURE, "mine"),
    ],
)
def test_splunk_identifies_a_failure_by_its_title_by_default(sent, url, kind, entity_id):
    Notifier(lambda: [Secret(url)]).send("title", "text", notify_type=kind, headline="headline")
    assert [json.loads(request.body)["entity_id"] for request in sent] == [entity_id]


def test_tests_and_the_probe_contact_a_pager(stand, sent):
    stand.write(more=NOTIFY)
    assert stand.call("notify", "test", NOTIFY_URL=OPSGENIE).exit_code == 0
    assert send_to_url(Secret(OPSGENIE), "title", "text") == ""
    assert not list(Notifier(lambda: [Secret(OPSGENIE)]).probe_destinations())
    assert [request.method for request in sent] == ["POST", "POST", "HEAD"]


def test_each_severity_has_a_type():
    expected = dict.fromkeys(("BLOCKING", "OUTAGE"), "FAILURE")
    expected |= dict.fromkeys(("FAULT", "OVERSPENDING", "APPLICATION_AT_LIMIT"), "WARNING")
    for severity in AlertSeverity:
        assert severity.notification_type.name == expected.get(severity.name, "INFO")


@pytest.mark.usefixtures("fixed_date")
def test_a_run_pages_by_its_most_severe_new_alert(stand, sent):
    text = stand.write(more=GROUP + NOTIFY).read_text()
    stand.path.write_text(text + 'key = { limit = 5.0, limit_reset = "monthly" }\n')
    patch(stand, acme=None, beta=None, gamma=None)
    account = stand.sandbox.account

    def run(**environment):
        sent.clear()
        stand.call("run", "--once", NOTIFY_URL=PAGERDUTY, **environment)
        return {json.loads(request.body)["payload"]["severity"] for request in sent}

    assert not run()
    assert run(STAND_MANAGEMENT_KEY=f"sk-or-v1-{'0' * 64}") == {"critical"}
    assert run() == {"info"}, "the recovery"
    account.spend(stand.served(), 5)
    assert run() == {"critical"}
    spend(stand, "acme", 20)
    assert run() == {"info"}
    for name in ("customers/beta", "billing-api"):
        assert stand.call("hold", name, "--why", "no repair").exit_code == 0
    account.set_disabled(key_of(stand, "beta")["hash"], disabled=True)
    assert run() == {"warning"}
    account.set_disabled(stand.served(), disabled=True)
    spend(stand, "gamma", 11)
    assert run() == {"critical"}


def test_a_customers_limit_that_a_plan_overrides_pages_nobody(stand, sent):
    stand.write([], more=GROUP + NOTIFY)
    patch(stand, acme={"limit": 7})
    stand.call("run", "--once", NOTIFY_URL=PAGERDUTY)
    stand.write([], more=GROUP + PLANS + NOTIFY)
    patch(stand, acme={"plan": "free"})
    stand.call("run", "--once", NOTIFY_URL=PAGERDUTY)
    assert {json.loads(request.body)["payload"]["severity"] for request in sent} == {"info"}
