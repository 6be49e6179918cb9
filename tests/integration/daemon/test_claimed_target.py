"""The daemon notices the end of another process's claim without waiting for its timeout."""

import pytest

from rotator.core.ledger.edits import PromoteKey
from rotator.core.reasons import Reason
from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.stand import CALM, eventually

pytestmark = pytest.mark.slow

NAME = "billing-api"


def test_a_rotation_that_was_observed_just_after_its_publish_is_known_after_one_poll(
    stand, monkeypatch
):
    stand.write(policy=CALM, daemon='resync = "2h"\nwatch = "1h"', claim_timeout="5m")
    assert stand.call("run", "--once").exit_code == 0
    promote = PromoteKey.apply

    with running(stand) as daemon:
        wait_until_resynced(daemon)

        def report():
            return daemon.state.registry.reports()[NAME]

        def observe_and_promote(edit, ledger):
            daemon._reconciler.enqueue(NAME)
            eventually(lambda: report().plan.reason is Reason.CLAIMED, "the claim is observed")
            return promote(edit, ledger)

        monkeypatch.setattr(PromoteKey, "apply", observe_and_promote)
        assert stand.call("rotate", NAME).exit_code == 0
        assert report().snapshot.secret.version == 2

        daemon._secret_watch._poll_secrets()

        eventually(lambda: report().snapshot.ledger.retiring, "the old key is known", 30)
