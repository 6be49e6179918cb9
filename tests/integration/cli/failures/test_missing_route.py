"""A server without `GET /key`, such as a mock that has only the routes below `/keys`."""

import pytest

from rotator.sandbox.faults import Fault, FaultKind


@pytest.mark.usefixtures("instant_sleep")
@pytest.mark.parametrize(
    ("kind", "status"), [(FaultKind.ERROR, 404), (FaultKind.HTML, 404), (FaultKind.HTML, 405)]
)
def test_the_error_names_the_route_and_the_sandbox(stand, kind, status):
    key = stand.make_key()
    stand.put(key)
    assert stand.call("run", "--once").exit_code == 0
    stand.sandbox.faults.add(Fault(kind=kind, path="/api/v1/key", status=status, count=None))
    for command in (("check",), ("rotate", "billing-api")):
        result = stand.call(*command)
        output = " ".join(result.output.split())
        assert result.exit_code != 0
        assert "no route `GET /key`" in output
        assert "`rotator sandbox`" in output
    assert stand.value() == key
