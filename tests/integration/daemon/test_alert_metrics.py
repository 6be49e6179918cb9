"""The metrics that alerts read last as long as their problem. The deployment tests add the rules."""

import re
from datetime import timedelta

import pytest

from rotator.adapters.logs import is_not_already_logged
from rotator.core.monitoring.credential_expiry import ExpiringCredential
from rotator.daemon.alerts import collect_audit_alerts
from rotator.daemon.jobs import Job, Trigger
from rotator.daemon.loop import Daemon
from rotator.errors import RejectedError
from rotator.sandbox.faults import Fault, FaultKind
from rotator.wiring.stores import VaultBackend
from tests.support.daemon import http_server
from tests.support.daemon.harness import count_problems, running, wait_until_resynced, web_views

DAY = timedelta(days=1)


@pytest.fixture(autouse=True)
def _without_timers(monkeypatch, fixed_date, advance_clock):
    monkeypatch.setattr(Daemon, "_schedule_periodic_jobs", lambda _: None)


def resync(daemon):
    daemon._jobs[Job.RESYNC].start()
    daemon._jobs[Job.RESYNC].join(30)


@pytest.mark.parametrize(
    ("every", "request_"),
    [
        ("10d", {"method": "POST", "path": "/api/v1/keys"}),
        ("90d", {"method": "POST", "path": "/api/v1/keys"}),
        ("10d", {"api": "vault", "path": "*/apps/billing-api"}),
    ],
    ids=["schedule", "renewal", "unreadable"],
)
def test_a_targets_deadlines_stand_still_while_its_rotation_fails(stand, every, request_):
    stand.write(policy=f'every = "{every}"\nmax_age = "100d"\ngrace = "2d"')
    settings = {"name": "expiring", "expires_at": f"{stand.times() + 30 * DAY:%FT%TZ}"}
    stand.put(
        stand.sandbox.account.create_key(f"Bearer {stand.sandbox.management_key}", settings)["key"]
    )
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        _, metrics = web_views(daemon)

        def read_deadlines():
            pattern = r"(?m)^rotator_target_(?:next_due|max_age|expiry)\S+ (.+)"
            return [float(at) for at in re.findall(pattern, metrics.render().decode())]

        deadlines = read_deadlines()
        assert min(deadlines) > 0
        stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, status=400, count=None, **request_))
        stand.times.advance(29 * DAY)
        resync(daemon)
        assert daemon.state.registry.failures()
        assert read_deadlines() == pytest.approx(deadlines, abs=60)


def test_an_orphan_is_logged_once_and_counted_until_it_is_disabled(stand, caplog):
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        (served,) = stand.issued().values()
        stand.make_key(served["name"].replace("billing-api", "removed"))
        (orphan,) = set(stand.issued()) - {served["hash"]}
        for disabled in (False, False, True):
            stand.sandbox.account.set_disabled(orphan, disabled=disabled)
            resync(daemon)
    events = [event for event in stand.events() if event["event"] == "resync"]
    assert [(event["orphans"], event["foreign"]) for event in events[-2:]] == [(1, 0), (0, 1)]
    assert caplog.text.count(orphan[:12]) == 1


def test_an_expiring_login_is_counted_without_notify_until_it_is_replaced(
    stand, monkeypatch, caplog
):
    login = ExpiringCredential("Vault secret ID", None, stand.times() + DAY, "replace it")
    lookups = [login, RejectedError("vault", "look up", "unknown"), None, login]

    def look_up(*_):
        if isinstance(result := lookups.pop(0), Exception):
            raise result
        return result

    monkeypatch.setattr(VaultBackend, "look_up_expiring_login", look_up)
    stand.write([], more=http_server.table())
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        for expected in (1, 0, 0):  # The last poll is not due, so it makes no lookup.
            daemon._jobs.fire(Trigger.WATCH)
            daemon._jobs[Job.EXPIRY].join(30)
            assert count_problems(web_views(daemon)[1])["CREDENTIAL_EXPIRING"] == expected
    assert caplog.text.count("Vault secret ID expires") == 1


def test_a_secret_id_that_is_only_meant_for_the_start_leaves_no_alert(stand, monkeypatch):
    lifetime = timedelta(minutes=10)
    lookups = [ExpiringCredential("Vault secret ID", stand.times(), stand.times() + lifetime, "")]

    def look_up(*_):
        if not lookups:  # Vault has forgotten the secret ID, but a periodic token keeps working.
            raise RejectedError("vault", "look up", "unknown")
        return lookups.pop()

    monkeypatch.setattr(VaultBackend, "look_up_expiring_login", look_up)
    stand.write([], more=http_server.table())
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        daemon._jobs[Job.RESYNC].join(30)
        stand.times.advance(2 * lifetime)
        resync(daemon)
        assert count_problems(web_views(daemon)[1])["CREDENTIAL_EXPIRING"] == 0


def test_the_check_for_alerts_logs_an_unwritable_audit_trail_once(stand, caplog):
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        daemon._jobs[Job.LIVENESS].join(30)
        stand.audit.unlink()
        stand.audit.mkdir()
        for _ in range(2):
            collect_audit_alerts(daemon.state.context)
        stand.audit.rmdir()
    logged = filter(is_not_already_logged, caplog.records)
    assert sum("Is a directory" in record.getMessage() for record in logged) == 1
