"""The operations that stop a key in an emergency."""

from collections.abc import Callable

from rotator.core.model.outcome import Outcome
from rotator.core.model.request import OperatorRequest
from rotator.engine.operations.emergency import stop_leak
from rotator.engine.operations.operation import Operation
from rotator.engine.operations.rotate import rotate_key

OTHER, THIRD = "secret/other", "secret/third"

WAYS: dict[str, Callable[[Operation, str], Outcome]] = {
    "any key leaked": lambda command, _: rotate_key(command, OperatorRequest(compromised=True)),
    "this key leaked": stop_leak,
}
