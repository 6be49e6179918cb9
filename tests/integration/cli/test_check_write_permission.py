"""`check` confirms the permission to change keys only if OpenRouter responded."""

from __future__ import annotations

from rotator.sandbox.faults import Fault, FaultKind


def test_a_failed_probe_is_not_reported_as_permission(stand, instant_sleep):
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, status=503, method="PATCH", count=None))
    checks = stand.document("check", code=1)["checks"]
    (result,) = [check for check in checks if check["name"] == "management key"]
    assert not result["ok"]
    assert "503" in result["detail"]
