"""`check` reports success only for what it could confirm."""

from rotator.sandbox.faults import Fault, FaultKind


def test_a_failed_probe_is_not_reported_as_permission(stand, instant_sleep):
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, status=503, method="PATCH", count=None))
    checks = stand.document("check", code=1)["checks"]
    (result,) = [check for check in checks if check["name"] == "management key"]
    assert not result["ok"]
    assert "503" in result["detail"]


def test_a_clock_that_could_not_be_read_is_not_said_to_agree(stand):
    result = stand.call("check", STAND_MANAGEMENT_KEY="sk-or-v1-" + "0" * 64)
    assert "this machine and Vault agree on the time" in " ".join(result.output.split())
