"""A revoked target's last key, between this release and the previous one."""

from datetime import timedelta

from tests.compatibility.history import PREVIOUS
from tests.support.clock import skip_sleeps
from tests.support.releases.stages import Program
from tests.support.scenarios.existing_keys import run


def test_a_key_that_either_release_has_revoked_is_deleted(stand, monkeypatch, released):
    def run_previous(*arguments):
        result = Program(stand, released(PREVIOUS)).run_shifted(*arguments)
        assert result.returncode == 0, result.stdout + result.stderr

    skip_sleeps(stand.times, monkeypatch.setattr)
    stand.write(["billing", "earlier", "later"])
    run(stand, "run", "--once")
    run_previous("remove", "earlier", "--revoke", "--yes")
    run(stand, "remove", "later", "--revoke", "--yes")
    stand.times.advance(timedelta(days=8))
    run_previous("run", "--once")
    run(stand, "run", "--once")
    deleted = [stand.issued()[stand.served(name)]["deleted"] for name in ("earlier", "later")]
    assert deleted == [True, True]
    run_previous("run", "--once")
    run_previous("status")


def test_a_key_that_0_20_0_has_revoked_stays(stand, released):
    for arguments in (("run", "--once"), ("remove", "billing-api", "--revoke", "--yes")):
        result = Program(stand, released("0.20.0")).run_shifted(*arguments)
        assert result.returncode == 0, result.stdout + result.stderr
    stand.write(["shop"])
    stand.times.advance(timedelta(days=8))
    run(stand, "run", "--once")
    assert not stand.issued()[stand.served()]["deleted"]
