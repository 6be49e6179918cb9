"""The health check, called without the command line."""

import pytest

from rotator.services.common.connection import Caller
from rotator.services.health_check.workflow import HealthCheckRequest, check_health
from tests.support.stand import Stand


def test_an_ordinary_key_as_the_management_key_fails_only_the_online_check(
    stand: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STAND_MANAGEMENT_KEY", stand.make_key())
    config, caller = stand.config(), Caller(warn=pytest.fail)

    offline = check_health(config, HealthCheckRequest(offline=True), caller)
    online = check_health(config, HealthCheckRequest(), caller)

    assert {(result.name, result.ok) for result in offline} == {("configuration", True)}
    (failure,) = (result for result in online if not result.ok)
    assert (failure.name, failure.attention) == ("management key", True)
    assert "served keys" not in {result.name for result in online}
