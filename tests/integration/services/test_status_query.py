"""The status query, called without the command line."""

import pytest

from rotator.core.model.actions import RotateKey
from rotator.core.reasons import TargetState
from rotator.services.common.connection import Caller
from rotator.services.common.errors import InvalidRequestError
from rotator.services.status.query import StatusRequest, query_status
from tests.support.stand import Stand


def test_a_query_previews_the_first_key_and_changes_nothing(stand: Stand) -> None:
    config, caller = stand.config(), Caller(warn=pytest.fail)
    state_before = stand.state()

    (row,) = query_status(config, StatusRequest(), caller).rows
    (preview,) = query_status(config, StatusRequest(preview=True), caller).rows

    assert (row.target.name, row.state) == ("billing-api", TargetState.NEW)
    assert preview.state is TargetState.DUE
    assert isinstance(preview.plan.action, RotateKey)
    assert stand.state() == state_before
    assert stand.events() == []
    with pytest.raises(InvalidRequestError, match="has no target 'search'"):
        query_status(config, StatusRequest(names=("search",)), caller)
