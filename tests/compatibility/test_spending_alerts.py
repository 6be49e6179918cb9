"""0.8.0 detects anomalies and low credits by other rules, but shares the record of sent alerts."""

from __future__ import annotations

from datetime import timedelta

from rotator.core.model.alerts import AlertSet, mark_alerts_sent
from rotator.sandbox.openrouter.records import key_hash
from tests.support.samples.builders import NOW


def test_a_forecast_that_0_8_0_does_not_share_is_sent_once(stand, receiver, released):
    stand.environment["NOTIFY_URL"] = receiver.url
    stand.write(more='[notify]\nto = [{ env = "NOTIFY_URL" }]\n')
    stand.times.shift -= timedelta(days=2)
    key = key_hash(stand.make_key())
    stand.sandbox.account.spend(key, 900)
    stand.sandbox.account.set_deleted(key)
    stand.times.shift += timedelta(days=2)
    stand.call("run", "--once")
    assert stand.run("run", "--once", PYTHONPATH=str(released("0.8.0"))).returncode == 0
    stand.call("run", "--once")
    assert ["credits" in message["message"] for message in receiver.messages] == [True]


def test_the_alerts_that_only_0_8_0_raises_stay_on_record_for_a_day():
    sent = {
        "app": {"runaway": NOW},
        "*unmanaged w a": {"a1 runaway": NOW},
        "*credit": {"ends": NOW},
    }
    for hours, expected in ((23, sent), (25, {})):
        now = NOW + timedelta(hours=hours)
        assert mark_alerts_sent(sent, dict.fromkeys(sent, AlertSet(now)), now) == expected
