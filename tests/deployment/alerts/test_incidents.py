"""A real incident fires its alert, the log names the cause, and the runbook's fix ends the alert.

An incident is a generator with three parts: the setup, the cause and the fix. The cause yields the
text that the log must contain.
"""

import errno
import logging
import os
import re
import uuid
from datetime import timedelta

import hvac
import pytest

from rotator.adapters.logs import is_not_already_logged
from rotator.sandbox.faults import Fault, FaultKind
from tests.deployment.alerts.harness import HOUR, ScrapedInstallation
from tests.support.daemon import http_server
from tests.support.scenarios.customers import GROUP, patch, spend

NOTIFY = '[notify]\nto = [{ env = "DESTINATION" }]\n'
NO_RESYNC = 'resync = "1d"'
SHORT_RETIREMENT = 'grace = "10m"\ndrain = { quiet_for = "10m", deadline = "1h" }\n'


def run(stand, *arguments):
    result = stand.call(*arguments)
    assert result.exit_code == 0, result.output
    return result.stdout


def fail(stand, **request):
    stand.sandbox.faults.add(Fault(kind=FaultKind.ERROR, count=None, **request))


def add_destination(fixture):
    fixture("monkeypatch").setenv("DESTINATION", fixture("receiver").url)
    return fixture("receiver")


def stopped_daemon(site, stand, fixture):
    site.has_neighbor = True
    yield
    site.close()
    site.advance(HOUR)
    yield "stopped"
    site.start()


def restarts(site, stand, fixture):
    site.step = timedelta(minutes=5)
    yield
    for _ in range(4):
        site.expect(None)
        site.start()
        site.advance(site.step)
    yield "stopped"
    site.advance(HOUR / 2 - site.step)


def expiring_secret_id(site, stand, fixture):
    vault = fixture("real_vault")
    admin = hvac.Client(url=vault.address, token=vault.root_token)
    name = uuid.uuid4().hex
    role = f"auth/{name}/role/rotator"
    admin.sys.enable_auth_method("approle", path=name)
    admin.write_data(role, data={"role_id": name, "token_policies": [name]})
    file = stand.folder / "secret-id"
    file.touch(0o600)

    def create_secret_id(ttl):
        file.write_text(
            admin.write_data(f"{role}/secret-id", data={"ttl": ttl})["data"]["secret_id"]
        )

    auth = f'auth = {{ method = "approle", mount = "{name}", role_id = "{name}", secret_id = {{ file = "{file}" }} }}'
    text = stand.write(
        [], vault=vault.address, daemon=NO_RESYNC, more=http_server.table()
    ).read_text()
    stand.path.write_text(
        re.sub("(?m)^auth = .*", auth, text).replace("secret/", f"secret/{name}/")
    )
    admin.sys.create_or_update_policy(name, run(stand, "vault-policy"))
    create_secret_id("8d")
    site.step = 12 * HOUR
    yield
    site.advance(timedelta(days=7))
    site.expect("RotatorVaultCredentialExpiring")
    # Vault forgets an expired secret ID, while the daemon's token still works.
    admin.write_data(f"{role}/secret-id/destroy", data={"secret_id": file.read_text()})
    site.advance(timedelta(days=1))
    yield f"vault write -f {role}/secret-id"
    create_secret_id("30d")


def expiring_management_key(site, stand, fixture):
    expires_at = stand.times() + timedelta(days=14, hours=1)
    file = stand.folder / "management-key"
    file.touch(0o600)
    file.write_text(stand.sandbox.account.add_management_key(expires_at=expires_at))
    stand.write(management_key=f'{{ file = "{file}" }}', daemon=NO_RESYNC)
    yield
    site.advance(HOUR)
    yield "the management key expires on"
    file.write_text(stand.sandbox.management_key)


def dead_webhook(site, stand, fixture):
    receiver = add_destination(fixture)
    stand.write(more=NOTIFY)
    yield
    receiver.status = 404
    stand.sandbox.account.set_deleted(stand.served())
    site.advance(2 * HOUR)
    yield "failed to send notification"
    receiver.status = 200
    run(stand, "notify", "test")


def login_page_of_a_proxy(site, stand, fixture):
    site.step = timedelta(minutes=5)
    yield
    stand.sandbox.faults.add(Fault(kind=FaultKind.HTML, api="openrouter", status=200, count=None))
    site.advance(HOUR / 2)
    yield "not in the documented format"
    stand.sandbox.faults.clear()


def lost_audit_directory(site, stand, fixture):
    add_destination(fixture)
    directory = stand.folder / "trail"
    directory.mkdir()
    stand.write(audit=f"{directory}/audit.jsonl", more=NOTIFY, daemon=NO_RESYNC)
    yield
    moved = directory.rename(stand.folder / "moved")
    directory.touch()
    site.advance(HOUR)
    yield "Not a directory"
    directory.unlink()
    moved.rename(directory)
    run(stand, "audit", "verify", f"{directory}/audit.jsonl")


def exceeded_disk_quota(site, stand, fixture):
    def fail_to_sync(_):
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    yield
    with fixture("monkeypatch").context() as patch:
        patch.setattr(os, "fsync", fail_to_sync)
        site.advance(3 * HOUR)
    yield "quota exceeded"
    run(stand, "audit", "verify", str(stand.audit))


def removed_target(site, stand, fixture):
    stand.write(["billing-api", "shop"])
    yield
    key = stand.served("shop")
    stand.write()
    fixture("monkeypatch").setenv("STAND_VAULT_TOKEN", stand.least_token())
    stand.environment.pop("STAND_VAULT_TOKEN")
    site.start()
    site.advance(4 * HOUR)
    yield key[:12]
    run(stand, "keys", "disable", key, "--yes")
    site.advance(HOUR - site.step)


def rejected_rotation(site, stand, fixture):
    stand.write(policy=f'every = "3h"\n{SHORT_RETIREMENT}')
    yield
    fail(stand, method="POST", path="/api/v1/keys", status=400)
    site.advance(6 * HOUR)
    yield "400"
    stand.sandbox.faults.clear()
    site.advance(HOUR)  # the longest backoff


def blocked_renewal(**request):
    """Return an incident in which a key expires long before its scheduled rotation."""

    def failing_renewal(site, stand, fixture):
        stand.write(policy=f'every = "30d"\n{SHORT_RETIREMENT}')
        settings = {"name": "short-lived", "expires_at": f"{stand.times() + 4 * HOUR:%FT%TZ}"}
        stand.put(
            stand.sandbox.account.create_key(f"Bearer {stand.sandbox.management_key}", settings)[
                "key"
            ]
        )
        yield
        fail(stand, **request)
        site.advance(3 * HOUR)
        yield str(request["status"])
        stand.sandbox.faults.clear()
        run(stand, "rotate", "billing-api")

    return failing_renewal


def denied_secret(site, stand, fixture):
    stand.write(policy=f'every = "2h"\nmax_age = "3h"\n{SHORT_RETIREMENT}')
    yield
    fail(stand, api="vault", path="*/apps/billing-api", status=403)
    site.advance(4 * HOUR)
    yield "permission denied"
    stand.sandbox.faults.clear()
    run(stand, "rotate", "billing-api")


def released_failure(site, stand, fixture):
    stand.write(policy=f'every = "2h"\n{SHORT_RETIREMENT}', daemon=NO_RESYNC)
    site.step = timedelta(minutes=5)
    yield
    fail(stand, method="POST", path="/api/v1/keys", status=400)
    site.advance(3.5 * HOUR)
    yield "400"
    stand.sandbox.faults.clear()
    run(stand, "release", "billing-api")


def spent_limit(site, stand, fixture):
    """The limits never reset, so the date does not matter."""
    text = stand.write(more=GROUP.replace('"monthly"', '"never"')).read_text()
    stand.path.write_text(text + 'key = { limit = 5, limit_reset = "never" }\n')
    patch(stand, acme=None)
    yield
    spend(stand, "acme", 20)
    site.advance(HOUR)
    assert "over_limit" in run(stand, "status", "customers/acme", "--json")
    site.expect(None)
    stand.sandbox.account.spend(stand.served(), 5)
    site.advance(HOUR)
    yield "$5 of $5"
    run(stand, "add", "--name", "billing-api", "--limit", "50/never", "--yes")
    site.start()


INCIDENTS = [
    ("RotatorInstallationMissing", stopped_daemon),
    ("RotatorCrashLooping", restarts),
    ("RotatorOpenRouterUnreachable", login_page_of_a_proxy),
    ("RotatorVaultCredentialExpiring", expiring_secret_id),
    ("RotatorManagementKeyExpiring", expiring_management_key),
    ("RotatorAuditFailing", lost_audit_directory),
    ("RotatorAuditFailing", exceeded_disk_quota),
    ("RotatorNotificationsFailing", dead_webhook),
    ("RotatorOrphanedKeys", removed_target),
    ("RotatorRequestsRejected", spent_limit),
    ("RotatorTargetPastMaxAge", denied_secret),
    ("RotatorTargetOverdue", rejected_rotation),
    ("RotatorTargetFailing", released_failure),
    ("RotatorServedKeyExpiring", blocked_renewal(method="POST", path="/api/v1/keys", status=400)),
    ("RotatorServedKeyExpiring", blocked_renewal(api="openrouter", status=503)),
]


@pytest.mark.parametrize(("alert", "incident"), INCIDENTS)
def test_an_incident_fires_its_alert_until_the_fix(
    alert, incident, stand, monkeypatch, caplog, request
):
    with ScrapedInstallation(stand, monkeypatch) as site:
        parts = incident(site, stand, request.getfixturevalue)
        next(parts)
        site.start()
        site.advance(site.step)
        site.expect(None)

        logging.root.addHandler(caplog.handler)  # A command of the setup may have removed it.
        caplog.set_level(logging.INFO)
        caplog.clear()
        cause = next(parts)
        site.expect(alert)
        log = [record.getMessage() for record in caplog.records if is_not_already_logged(record)]

        next(parts, None)
        site.advance(site.step)
        site.expect(None)
        site.verify()
    assert cause in "\n".join(log)
