"""Manual rotation, called without the command line."""

import pytest

from rotator.services.common.connection import Caller
from rotator.services.common.errors import CancelledError
from rotator.services.rotation.rotate import RotationRequest, rotate_targets
from tests.support.stand import Stand


def test_declining_to_overwrite_a_text_changes_nothing_and_audits_the_stop(stand: Stand) -> None:
    text, prompts = '{"model": "a/b"}', []
    stand.put(text)
    request = RotationRequest(("billing-api",), overwrite_foreign=True)

    def decline(overwrite):
        prompts.append((overwrite.target.name, overwrite.version, overwrite.length))
        return False

    with pytest.raises(CancelledError):
        rotate_targets(stand.config(), request, Caller(warn=pytest.fail), decline, pytest.fail)

    assert prompts == [("billing-api", 1, len(text))]
    assert (stand.value(), stand.issued()) == (text, {})
    assert [event["event"] for event in stand.events()] == ["process.start", "process.stop"]
