"""``rotator run`` with ``[http]``: probes, metrics and the status page of a running daemon."""

import socket

import httpx
import pytest

from rotator.sandbox.faults import Fault, FaultKind
from tests.support.daemon.http_server import ended, http_get, running, table
from tests.support.stand import CALM, DUE, Stand, eventually

VAULT_UNAVAILABLE = Fault(kind=FaultKind.ERROR, api="vault", path="*", status=503, count=None)


def test_the_daemon_is_live_before_vault_responds_and_ready_afterwards(stand: Stand) -> None:
    stand.sandbox.faults.add(VAULT_UNAVAILABLE)
    stand.write(more=table())
    process, port = running(stand)
    assert http_get(port, "/readyz") == (503, "not logged in to Vault yet\n")
    assert "Waiting for Vault" in http_get(port, "/")[1]
    assert "rotator_ready 0.0" in http_get(port, "/metrics")[1]
    stand.sandbox.faults.clear()
    eventually(lambda: http_get(port, "/readyz")[0] == 200, "Vault lets it in")
    eventually(lambda: "The only target is healthy" in http_get(port, "/")[1], "a first key")
    stand.sandbox.faults.add(VAULT_UNAVAILABLE)
    assert http_get(port, "/readyz")[0] == 200
    assert http_get(port, "/healthz")[0] == 200
    assert ended(process)[0] == 0


@pytest.mark.table
@pytest.mark.parametrize("source", ["vault", "file"])
def test_the_daemon_is_not_ready_before_it_has_read_the_management_key(
    stand: Stand, source: str
) -> None:
    file = stand.folder / "management-key"
    reference = "secret/root#management_key" if source == "vault" else file
    stand.install()
    stand.sandbox.vault.write("root", {"managment_key": stand.sandbox.management_key})
    stand.write(management_key=f'{{ {source} = "{reference}" }}', more=table())
    process, port = running(stand)
    eventually(lambda: "rotator_ready 1.0" in http_get(port, "/metrics")[1], "the login to Vault")
    assert any("read the management key" in line for line in iter(process.stderr.readline, ""))
    assert http_get(port, "/readyz") == (503, "the management key has not been read yet\n")
    assert http_get(port, "/healthz")[0] == 200
    stand.sandbox.vault.write("root", {"management_key": stand.sandbox.management_key})
    file.write_text(stand.sandbox.management_key)
    eventually(lambda: http_get(port, "/readyz")[0] == 200, "the key is read")
    assert ended(process)[0] == 0


def test_the_daemon_becomes_ready_during_an_outage_of_openrouter(stand: Stand) -> None:
    stand.install()
    stand.write(more=table())
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", path="*", status=503, count=None)
    )
    process, port = running(stand)
    eventually(lambda: http_get(port, "/readyz")[0] == 200, "it is ready")
    assert ended(process)[0] == 0


@pytest.mark.slow
def test_page_and_metrics_follow_what_the_daemon_does(stand: Stand) -> None:
    stand.write(["a", "b"], policy=DUE, more=table())
    process, port = running(stand)
    created = 'rotator_steps_total{result="done",step="key.create"}'

    def mints() -> float:
        samples = [
            line for line in http_get(port, "/metrics")[1].splitlines() if line.startswith(created)
        ]
        return float(samples[0].split()[-1]) if samples else 0.0

    eventually(lambda: mints() >= 4, "rotations are counted")
    text = http_get(port, "/metrics")[1]
    assert 'rotator_target_retiring_keys{target="a"}' in text
    page = http_get(port, "/")[1]
    assert "first key: " in page
    assert "secret/apps/a" in page
    for canary in (stand.value("a"), stand.sandbox.management_key, stand.sandbox.vault_token):
        assert canary not in page
        assert canary not in text
    assert "sk-or-" not in page + text
    assert ended(process)[0] == 0


def test_a_rejected_management_key_shows_and_does_not_end_the_process(stand: Stand) -> None:
    stand.write(policy=CALM, more=table())
    stand.sandbox.faults.add(
        Fault(kind=FaultKind.ERROR, api="openrouter", path="*", status=401, count=None)
    )
    process, port = running(stand)
    eventually(
        lambda: "rotator_management_key_refused 1.0" in http_get(port, "/metrics")[1],
        "it is refused",
    )
    assert "OpenRouter rejects the management key" in http_get(port, "/")[1]
    assert http_get(port, "/healthz")[0] == 200
    assert ended(process)[0] == 0


def test_the_management_keys_expiry_is_looked_up_after_a_resync(stand: Stand) -> None:
    stand.write(policy=CALM, more=table())
    process, port = running(stand)
    name = "rotator_management_key_expiry_timestamp_seconds"
    eventually(lambda: stand.sandbox.calls.count("openrouter", "GET", "*/key"), "the question")
    eventually(lambda: f"{name} " in http_get(port, "/metrics")[1], "the answer")
    assert ended(process)[0] == 0


def test_a_port_in_use_is_reported_at_startup(stand: Stand) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        stand.write(more=table(taken.getsockname()[1]))
        result = stand.run("run")
    assert result.returncode == 1
    assert "http.listen" in result.stderr
    assert "in use" in result.stderr
    assert stand.issued() == {}


def test_run_once_does_not_open_the_http_port(stand: Stand) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        stand.write(more=table(taken.getsockname()[1]))
        assert stand.run("run", "--once").returncode == 0


@pytest.mark.slow
def test_the_page_must_be_enabled_explicitly_on_a_non_loopback_address(stand: Stand) -> None:
    for more, status in (("", 404), ("page = true", 200)):
        stand.write(more=table(0, more, "0.0.0.0"))  # noqa: S104
        process, port = running(stand)
        assert http_get(port, "/")[0] == status
        assert http_get(port, "/metrics")[0] == 200
        assert ended(process)[0] == 0


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_date")
def test_spending_appears_on_the_page_in_the_metrics_and_as_a_warning(stand: Stand) -> None:
    often = 'resync = "1h"\nwatch = "1s"'
    text = stand.write(more=table(), daemon=often).read_text()
    stand.path.write_text(f'{text}key = {{ limit = 20.0, limit_reset = "monthly" }}\n')
    process, port = running(stand)
    eventually(lambda: "The only target is healthy" in http_get(port, "/")[1], "a first key")
    stand.sandbox.account.spend(stand.served(), 15.5)
    metric = 'rotator_target_limit_share{target="billing-api"} 0.775'
    eventually(lambda: metric in http_get(port, "/metrics")[1], "a listing has shown it")
    assert "78% of $20 this month" in http_get(port, "/")[1]
    (spending_event,) = eventually(
        lambda: [event for event in stand.events() if event["event"] == "target.spending"],
        "people hear of it",
    )
    assert (spending_event["share"], spending_event["spent"], spending_event["limit"]) == (
        75,
        15.5,
        20.0,
    )
    assert ended(process)[0] == 0


@pytest.mark.slow
def test_a_token_that_was_replaced_in_its_file_is_rejected(stand: Stand) -> None:
    file = stand.folder / "token"
    file.write_text("leaked")
    stand.write(more=table(more=f'allowances = {{ file = "{file}" }}'))
    process, port = running(stand)

    def refused(token: str) -> bool:
        url = f"http://127.0.0.1:{port}/allowances/billing-api"
        response = httpx.get(url, headers={"Authorization": f"Bearer {token}"}, timeout=60)
        return response.status_code == 401

    assert not refused("leaked")
    file.write_text("another")
    assert (refused("leaked"), refused("another")) == (True, False)
    assert ended(process)[0] == 0
