"""Lost responses and invalid schemas of the installation document. See also `tests/unit/wiring`."""

from collections.abc import Callable
from copy import replace

import pytest

from rotator.core.keys.installation import Installation, InstallationConfig
from rotator.engine.context import Context
from rotator.engine.installation import open_installation, read_installation
from rotator.errors import RejectedError, TransientError
from tests.support.engine.harness import EngineHarness
from tests.support.fakes.faults import Kind

ID = "0123456789abcdef"
CONFIG = InstallationConfig("prod", None, "secret/rotator", frozenset())
FAILED = "store: store the installation id: the document is missing after the write"


def context_with_lost_responses(choose: Callable[[int], Kind]) -> Context:
    """Return a context that loses the responses to chosen ledger writes, numbered from 1."""
    harness, writes = EngineHarness(), list[str]()

    def lost(service: str, name: str, is_write: bool) -> Kind | None:
        del service, is_write
        if name != "write_ledger":
            return None
        writes.append(name)
        return choose(len(writes))

    harness.faults.before_each = lambda *_: None  # these writes are not audited
    harness.faults.choose = lost
    return replace(harness.context, new_id=lambda: ID)


def test_creating_the_id_fails_if_several_writes_have_no_effect() -> None:
    context = context_with_lost_responses(lambda _: Kind.NO_EFFECT_LOST)
    with pytest.raises(TransientError, match=rf"^{FAILED}$"):
        open_installation(context, CONFIG)
    assert read_installation(context.ledgers) is None


def test_an_id_from_the_last_write_is_found_although_its_response_was_lost() -> None:
    context = context_with_lost_responses(
        lambda write: Kind.UNSETTLED if write == 3 else Kind.NO_EFFECT_LOST
    )
    installation = open_installation(context, CONFIG)
    assert (
        installation == read_installation(context.ledgers) == Installation(id=ID, instance="prod")
    )


@pytest.mark.parametrize("schema", [True, "1", None, 1.0])
def test_a_document_whose_schema_is_not_an_integer_is_rejected(schema: object) -> None:
    ledgers = context_with_lost_responses(lambda _: Kind.SLOW).ledgers
    ledgers.write("installation", {"id": ID, "schema": schema}, 0)
    text = r"^store: read installation under the state prefix: the document is invalid"
    with pytest.raises(RejectedError, match=text):
        read_installation(ledgers)
