"""`status` and the daemon's log report a record that asks for a stop without `state`."""

from tests.support.daemon.harness import running, wait_until_resynced
from tests.support.scenarios.customers import GROUP, key_of, patch
from tests.support.stand import CALM, eventually

PRIVATE = "card 4242 was declined"


def test_status_reports_the_field_without_its_value_and_keeps_its_exit_code(stand):
    stand.write([], policy=CALM, more=GROUP)
    patch(stand, acme={"blocked": PRIVATE}, beta={})
    assert stand.call("run", "--once").exit_code == 0
    assert key_of(stand, "acme")["disabled"] is False
    status = stand.call("status")
    assert status.exit_code == 0
    assert '"blocked" in secret/customers seems to cut off access for acme,' in status.stdout
    assert "`rotator customer suspend customers/acme`" in status.stdout
    assert PRIVATE not in status.output
    (note,) = stand.document("status")["groups"][0]["notes"]
    assert note in " ".join(status.stdout.split())
    check = stand.call("check")
    assert (check.exit_code, "seems to cut off access for acme" in check.stdout) == (0, True)
    assert stand.call("customer", "suspend", "customers/acme").exit_code == 0
    assert stand.document("status")["groups"][0]["notes"] == []


def test_the_daemon_logs_each_customer_once_and_raises_no_alert(stand, caplog):
    stand.write([], policy=CALM, more=GROUP)
    patch(stand, acme={"blocked": PRIVATE})
    with running(stand) as daemon:
        wait_until_resynced(daemon)
        patch(stand, beta={"blocked": True})
        eventually(lambda: key_of(stand, "beta"), "the second version of the list is read")
        assert not daemon.state.roster_warnings
    first, second = (message for message in caplog.messages if "seems to cut off access" in message)
    assert "for acme, but" in first
    assert "for beta, but" in second
    assert PRIVATE not in caplog.text
