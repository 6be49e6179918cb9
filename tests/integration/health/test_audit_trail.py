"""An audit trail that passes its check, but rejects writes, as after a disk quota is exceeded."""

import errno
import os
from itertools import count
from math import inf
from unittest import mock

import pytest

from tests.integration.health.harness import HOUR, STEP

HALF_HOUR = HOUR / 2


def quota_exceeded(rig, writes=inf):
    """Fail the next `writes` writes to the audit file."""
    real_write = os.write
    attempts = count()

    def write(fd, data):
        if os.path.samestat(os.fstat(fd), rig.stand.audit.stat()) and next(attempts) < writes:
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        return real_write(fd, data)

    return mock.patch.object(os, "write", write)


def count_resyncs(rig):
    return sum(event["event"] == "resync" for event in rig.stand.events())


def test_failing_writes_stop_an_idle_daemons_ping_and_are_notified_until_the_next_resync(
    unattended,
):
    with unattended("daemon", step=HALF_HOUR) as rig:
        assert rig.start()
        with quota_exceeded(rig):
            assert not rig.advance(3 * HOUR)
            (alert,) = rig.take_notifications()
            assert "cannot write the audit trail" in alert
            assert os.strerror(errno.EDQUOT) in alert
            assert "audit trail" in rig.stand.call("status").output
        assert rig.advance(2 * HOUR)
        (recovery,) = rig.take_notifications()
        assert "can write its audit trail again" in recovery


def test_one_failed_write_neither_stops_the_daemons_ping_nor_is_notified(unattended):
    with unattended("daemon", step=HALF_HOUR) as rig:
        assert rig.start()
        with quota_exceeded(rig, writes=1):
            assert all(rig.advance(HALF_HOUR) for _ in range(4))
        assert count_resyncs(rig) == 2, "the second of three was lost"
        assert not rig.take_notifications()


def test_a_single_run_reports_its_first_failed_write(unattended):
    with unattended("runs") as rig:
        assert rig.start()
        with quota_exceeded(rig, writes=1):
            assert not rig.advance(STEP)
        (alert,) = rig.take_notifications()
        assert "cannot write the audit trail" in alert


@pytest.mark.slow
def test_the_daemon_works_again_once_a_damaged_file_is_moved_away(unattended):
    with unattended("daemon") as rig:
        assert rig.start()
        rig.stand.audit.write_bytes(bytes(8192))
        assert not rig.advance(2 * STEP)
        (alert,) = rig.take_notifications()
        assert "move the file away" in alert
        rig.stand.audit.rename(rig.stand.folder / "damaged")
        assert rig.advance(HOUR)
        assert count_resyncs(rig) == 1
        (recovery,) = rig.take_notifications()
        assert "can write its audit trail again" in recovery
